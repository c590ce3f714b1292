"""Track a replica's current round, its progress within that round, and its speed."""

import math
from collections.abc import Callable

from peer.progress.stage import Stage
from peer.progress.token_count import MIN_ROUNDS
from peer.replica.state import State
from peer.replica.step_timer import StepTimer
from peer.run.amendment import Amendment
from peer.run.definition import Run
from peer.run.time_left import ProgressRate
from peer.system import runtime

MAX_LATE_ROUNDS = 4
"""Maximum delay that the clock compensates for, in rounds.

A peer that is delayed for longer catches up by downloading another peer's state instead.
"""

MIN_WINDOW_ROUNDS = 1 / 4
STALL_S = 10.0
"""A replica is considered stalled if its next step is overdue by more than this many seconds."""


class RoundClock:
    """Determines when each round ends and when the run is complete.

    Only the training thread advances the clock, but any thread may read it.

    Args:
        run: The definition of the run.
        state: Training state that holds the round number and the token count.
        now: Function that returns virtual time in seconds. By default, the system's clocks are used.

    Attributes:
        amendment: The organizer's changes to the run.
        steps: Number of inner steps taken in the current round.
        work: Amount of data that this peer has processed in the current round, measured in `Run.unit`.
        step_work: Amount of data in the current step, measured in `Run.unit`.
        timer: Measures the recent steps.
        others_per_s: Combined throughput that the other peers report, in `Run.unit` per second. It is used only to
            predict the end of the run.
        is_scheduled: Whether the learning rate depends on the progress of the run.
    """

    def __init__(self, run: Run, state: State, now: Callable[[], float] | None = None) -> None:
        self.now = now or runtime.monotonic
        self.limits = run.limits
        self.amendment = Amendment()
        self.others_per_s = 0.0
        self.timer = StepTimer(run.round_seconds)
        self.step_work = 0
        self.is_scheduled = run.schedule.kind != "constant"
        self._takes_steps = True
        self._run = run
        self._state = state
        self._round_s = 0.0
        self._due_s = 0.0
        self._stall_end_s = -math.inf
        self._others_rate: tuple[ProgressRate, float] | None = None
        self.resume()

    def resume(self) -> None:
        """Begin a round after a time without training, during which the other peers may have moved ahead."""
        self._spare_rounds = self.limits.max_lag + 1.0
        self.begin_round()

    def cut_short(self, round: int) -> None:
        """End the given round after the next step, because other peers have already ended it.

        This keeps the peers' rounds aligned, so that they also end the run together. Between two calls to `resume`, the
        total time that is cut is limited to about `max_lag` + 1 rounds, which is a gap that averaging can still close.
        """
        if round == self.round and self._run.round_seconds and self._spare_rounds > 0 and self._due_s > self.now():
            self._spare_rounds -= (self._due_s - self.now()) / self._run.round_seconds
            self._due_s = self.now()

    def set_following(self, is_following: bool = True) -> None:
        """Record whether the training loop has announced that it takes no more steps."""
        self._takes_steps = not is_following

    def begin_round(self, keep_deadline: bool = False) -> None:
        """Reset the step count and the timer. If `keep_deadline` is set, the round's deadline is not changed."""
        self._began_s = self._stepped_s = self.now()
        self._began_tokens = self._state.tokens
        self.steps = 0
        self.work = 0
        if not keep_deadline:
            self._due_s = self._began_s + (self._run.round_seconds or 0.0)

    def next_round(self) -> None:
        """Count the round that has ended, and begin the next one.

        If a fixed-duration round overruns its deadline, the next round is shortened by the length of the overrun. As a
        result, all peers complete the same number of rounds regardless of their step times. If a single step lasts for
        several rounds, the missed rounds are skipped. A long first step may have been a pause instead, which has left
        the weights outdated, so it skips no more rounds than averaging bridges.
        """
        state, due_s = self._state, self._due_s
        state.round += 1
        self._round_s = self.steps * self.step_s
        self.begin_round()
        if round_s := self._run.round_seconds:
            # A round ends before its deadline only if the token budget is exhausted.
            if self._began_s >= due_s:
                self._round_s = max(round_s, self.step_s)
            longest_s = self.longest_step_s
            is_plausible = self.timer.count > 1 or longest_s <= (self.limits.max_lag + 1) * round_s
            if longest_s > round_s and is_plausible:
                missed = max(0, int(min(self._began_s - due_s, 2 * longest_s) / round_s))
                state.round = min(state.round + missed, max(state.round, self.rounds))
                due_s = due_s + missed * round_s
            if self._began_s - due_s < MAX_LATE_ROUNDS * round_s:
                self._due_s = min(due_s + round_s, self._due_s)
        state.round = max(state.round, int(self._spent_rounds))

    def set_round(self, round: int) -> None:
        """Set the number of completed rounds."""
        self._state.round = round
        self._began_tokens = self._state.tokens
        # Move an expired deadline forward, because the new round number already accounts for the delay.
        if (round_s := self._run.round_seconds) and self._due_s < self.now():
            self._due_s += math.ceil((self.now() - self._due_s) / round_s) * round_s

    def follow(self, round: int) -> None:
        """Advance to the round of other peers, in place of taking steps."""
        state = self._state
        rounds = round - state.round
        self._began_tokens = state.tokens
        if rounds > 0:
            state.round = round
            self._round_s = self._run.round_seconds or self.elapsed_s / rounds
            self.begin_round()

    def count_step(self, work: int) -> float:
        """Record an inner step, and return its duration in seconds."""
        state, now_s = self._state, self.now()
        if self.is_stalled:
            self._stall_end_s = now_s
        seconds = now_s - self._stepped_s
        self._stepped_s = now_s
        state.step = state.step + 1
        state.work = state.work + work
        self.steps = self.steps + 1
        self.work = self.work + work
        self.timer.record(seconds, work)
        return seconds

    def record_others_rate(self, rate: ProgressRate | None) -> None:
        """Record the present progress of a typical other peer, or None if there is none."""
        self._others_rate = None if rate is None else (rate, self.now())

    def estimate_end(self) -> tuple[float, int] | None:
        """Return the seconds until the run ends and the swarm's work by then, or None before the first step.

        Faster peers do not wait for this one, whose rounds may be longer and whose count of the work may lag behind.
        The estimate is therefore the earlier one of this peer's and that of a typical other peer.
        """
        if not self.step_s:
            return None
        round_s = self._run.round_seconds or self.round_s
        own = ProgressRate(self.round + self.fraction, self._state.tokens, round_s, self.work_per_s + self.others_per_s)
        now_s = self.now()
        return min(
            (
                max(0.0, rate.seconds_left(self.rounds, self.budget) - (now_s - recorded_s)),
                rate.final_work(self.rounds, self.budget),
            )
            for rate, recorded_s in filter(None, [(own, now_s), self._others_rate])
        )

    @property
    def round(self) -> int:
        """Number of completed rounds."""
        return self._state.round

    @property
    def rounds(self) -> int:
        """The number of the run's final round, taking amendments into account.

        Once the token budget is exhausted, the current round is considered the final round.
        """
        last = self.amendment.last_round(self._run.rounds)
        return min(last, self.round) if self._began_tokens >= (self.budget or math.inf) else last

    @property
    def expected_rounds(self) -> int:
        """The expected final round, extrapolated from the progress so far, or 0 if unknown."""
        return self._run.expected_rounds(self.amendment, self.round, self._began_tokens)

    @property
    def budget(self) -> int | None:
        """The token budget after amendments, or None if the run has no token budget."""
        return self.amendment.budget(self._run.tokens)

    @property
    def step_s(self) -> float:
        """Mean duration of the recent steps in seconds, or 0 before the first step."""
        return self.timer.recent.step_s

    @property
    def longest_step_s(self) -> float:
        """The longest time between two steps that has recurred recently, or 0 before the first step."""
        return self.timer.recent.longest_s

    @property
    def mean_step_work(self) -> float:
        """Mean amount of data in the recent steps, in `Run.unit`, or 0 before the first step."""
        return self.timer.recent.step_work

    @property
    def work_per_s(self) -> float:
        """Throughput of the recent steps in `Run.unit` per second, or 0 before the first step."""
        return self.timer.recent.work_per_s

    @property
    def recent_work_per_s(self) -> float:
        """Like `work_per_s`, but it falls while the next step is overdue.

        The work is divided by at least `MIN_WINDOW_ROUNDS`, so that a few quick steps do not pass for a speed.
        """
        recent = self.timer.recent
        overdue_s = 0.0 if self.stage is Stage.ENDED else max(0.0, self.now() - self._stepped_s - recent.longest_s)
        return recent.work / max(recent.seconds + overdue_s, MIN_WINDOW_ROUNDS * self.round_s, 1e-6)

    @property
    def round_steps(self) -> float:
        """Number of inner steps that this peer takes in a round. Available after the first step."""
        return self._run.inner_steps or (self._run.round_seconds or 0.0) / self.step_s

    @property
    def max_steps(self) -> float:
        """Number of inner steps that this peer would take until the last round. Available after the first step."""
        return self.amendment.last_round(self._run.rounds) * self.round_steps

    @property
    def run_steps(self) -> float:
        """Number of inner steps that this peer would take in the whole run. Available after the first step."""
        work_per_step = (self.work_per_s + self.others_per_s) * self.step_s
        return min(self.max_steps, self.budget / work_per_step if self.budget and work_per_step else math.inf)

    @property
    def round_s(self) -> float:
        """Expected duration of a round in seconds, or 0 if unknown.

        If rounds have a fixed duration, temporary delays do not affect this value.
        """
        return self._round_s or self._run.round_seconds or self.step_s * (self._run.inner_steps or 0)

    @property
    def elapsed_s(self) -> float:
        """Time since the current round began, in seconds."""
        return self.now() - self._began_s

    @property
    def fraction(self) -> float:
        """Fraction of the current round that has been completed (or of the final averaging, if the run is over)."""
        run, spent = self._run, 0.0
        if self.stage is Stage.ENDED:
            return min(1.0, self.elapsed_s / min(self.round_s, run.round_seconds or math.inf)) if self.round_s else 1.0
        if budget := self.budget:
            of_remainder = (self._state.tokens - self._began_tokens) / max(1, budget - self._began_tokens)
            spent = max(0.0, of_remainder, self._spent_rounds - self.round)
        if run.inner_steps is not None:
            return min(1.0, max(spent, self.steps / run.inner_steps))
        return min(1.0, max(spent, 1 - (self._due_s - self.now()) / (run.round_seconds or 1.0)))

    @property
    def _spent_rounds(self) -> float:
        """The lowest round that matches the spent token budget, so that even a fast swarm has `MIN_ROUNDS` rounds."""
        rounds = min(MIN_ROUNDS, self.amendment.rounds or self._run.rounds)
        spent = rounds * self._state.tokens / (self.budget or math.inf)
        return min(spent, rounds, self.amendment.last_round(self._run.rounds))

    @property
    def round_is_over(self) -> bool:
        """Whether the current round has ended. Every round has at least one inner step."""
        return self.steps > 0 and self.fraction >= 1.0 - 1e-9 and self.stage < Stage.ENDED

    @property
    def stage(self) -> Stage:
        """The stage that the progress implies, which is at most `Stage.ENDED`.

        A token budget ends the run only once the round that has exhausted it is complete.
        """
        if self._run.has_ended(self.amendment, self.round, self._began_tokens):
            return Stage.ENDED
        return Stage.TRAINING if self._takes_steps else Stage.FOLLOWING

    @property
    def is_stalled(self) -> bool:
        """Whether the next step is overdue, for example because the training loop is evaluating or waiting for data."""
        return 0 < 2 * self.longest_step_s < self.now() - self._stepped_s - STALL_S and self.stage is Stage.TRAINING

    @property
    def since_stall_s(self) -> float:
        """Time since the step that has ended the last stall, or infinity if there has been none."""
        return self.now() - self._stall_end_s

    @property
    def completed(self) -> float:
        """The completed fraction of the run, by rounds or by work, whichever is higher."""
        if self.stage is Stage.ENDED:
            return 1.0
        by_work = self._state.tokens / self.budget if self.budget else 0.0
        return min(1.0, max(by_work, (self.round + self.fraction) / self.rounds))

    @property
    def lr_factor(self) -> float:
        """The scheduled learning rate of the current step, as a fraction of the peak learning rate.

        The schedule is evaluated in the middle of the step. It can be zero at the beginning of the first step and at
        the end of the last step, so these steps would otherwise leave the weights unchanged.
        """
        run = self._run
        start = end = self.fraction
        if run.inner_steps:
            end = min(1.0, start + 1 / run.inner_steps)
        else:  # The gradients have been computed, so most of the step's time has already passed.
            start = max(0.0, min(end, 1 - (self._due_s - self._stepped_s) / (run.round_seconds or 1.0)))
        tokens = self._state.tokens
        work = min(self.step_work, max(0, (self.budget or math.inf) - tokens))
        return run.lr_factor(self.amendment, self.round + (start + end) / 2, tokens + work / 2)
