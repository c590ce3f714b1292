"""`peer.Optimizer` against a plain torch loop, which a single peer with default settings must match."""

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.testing import assert_close

import peer
from peer.monitoring.status import read_status
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.node.phase import Phase
from peer.replica.checkpoints import checkpoint_list
from peer.replica.weights_view import WeightsView
from peer.system.home import Home
from tests.support.markdown import rows
from tests.support.small_cnn import batch_loss, small_cnn
from tests.support.waiting import DEADLINE_S, wait_until

RUN = peer.Run("plain", rounds=4, inner_steps=3)
STEPS = 12


def open_swarm(home: Path, run: peer.Run = RUN, **settings: Any) -> peer.Swarm:
    return peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann"), **settings)


def train(model: nn.Module, opt: Any, steps: range, scheduler: Any = None) -> None:
    def closure(step: int) -> torch.Tensor:
        opt.zero_grad()
        loss = batch_loss(model, step)
        torch.autograd.backward(loss)
        return loss

    for step in steps:
        opt.step(partial(closure, step))
        if scheduler is not None:
            scheduler.step()


def plainly_trained(steps: int = STEPS) -> dict[str, Any]:
    model = small_cnn()
    train(model, optim.AdamW(model.parameters()), range(steps))
    return model.state_dict()


@pytest.mark.parametrize(
    ("make", "schedule"),
    [
        (partial(optim.SGD, lr=0.1, momentum=0.9), partial(optim.lr_scheduler.MultiStepLR, milestones=[2, 8])),
        (optim.AdamW, partial(optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=20)),
        (optim.Adagrad, partial(optim.lr_scheduler.CosineAnnealingLR, T_max=20)),
        (optim.Adafactor, partial(optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: 1 / (1 + step))),
        (partial(optim.LBFGS, lr=0.05, max_iter=2), partial(optim.lr_scheduler.ExponentialLR, gamma=0.9)),
    ],
)
def test_training_with_a_restart_equals_a_plain_loop(tmp_path: Path, make: Any, schedule: Any) -> None:
    expected = small_cnn()
    train(expected, plain := make(expected.parameters()), range(STEPS), schedule(plain))
    for seed, steps in enumerate((range(5), range(5, 11), range(11, STEPS))):
        model = small_cnn(seed)  # after a restart, even the frozen parameters are different
        with open_swarm(tmp_path, replace(RUN, rounds=9)) as swarm:
            opt = peer.Optimizer(swarm, model, make(model.parameters()))
            opt.register_state("scheduler", scheduler := schedule(opt))
            train(model, opt, steps, scheduler)
    assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


async def test_finished_run_restores_its_model_even_inside_a_running_event_loop(tmp_path: Path) -> None:
    for seed in (0, 1):
        with open_swarm(tmp_path) as swarm:
            opt = peer.Optimizer(swarm, model := small_cnn(seed), optim.AdamW(model.parameters()))
            train(model, opt, range(0 if seed else STEPS))
            assert opt.finished
        assert_close(model.state_dict(), plainly_trained())


def test_the_state_dict_is_interchangeable_with_that_of_the_wrapped_optimizer(tmp_path: Path) -> None:
    plain = optim.AdamW((model := small_cnn()).parameters())
    train(model, plain, range(4))
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model, optim.AdamW(model.parameters(), lr=9.0))
        opt.load_state_dict(plain.state_dict())
        train(model, opt, range(4, 8))
    plain = optim.AdamW(model.parameters(), lr=9.0)
    plain.load_state_dict(opt.state_dict())
    train(model, plain, range(8, STEPS))
    assert_close(model.state_dict(), plainly_trained())


@pytest.mark.parametrize("unscale", [False, True])
def test_a_grad_scaler_unscales_and_skips_as_usual(tmp_path: Path, unscale: bool) -> None:
    def train_scaled(model: nn.Module, opt: optim.Optimizer) -> tuple[Any, float]:
        scaler = torch.amp.GradScaler("cpu")
        for step in range(STEPS):
            opt.zero_grad()
            torch.autograd.backward(scaler.scale(batch_loss(model, step) * (torch.inf if step == 2 else 1)))
            if unscale:
                scaler.unscale_(opt)
            scaler.step(opt)
            scaler.update()
        return model.state_dict(), scaler.get_scale()

    expected = train_scaled(model := small_cnn(), optim.SGD(model.parameters(), lr=0.1))
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.SGD(model.parameters(), lr=0.1))
        assert_close(train_scaled(model, opt), expected)


@pytest.mark.parametrize(("error", "reason"), [(ZeroDivisionError, "error"), (KeyboardInterrupt, "signal")])
def test_an_exception_propagates_and_loses_nothing(tmp_path: Path, error: type[BaseException], reason: str) -> None:
    with pytest.raises(error), open_swarm(tmp_path) as swarm:  # noqa: PT012
        train(model := small_cnn(), peer.Optimizer(swarm, model, optim.AdamW(model.parameters())), range(5))
        raise error
    assert (stopped := read_status(Home(tmp_path)).stopped) and stopped.reason == reason
    with open_swarm(tmp_path) as swarm:
        peer.Optimizer(swarm, model := small_cnn(1), optim.AdamW(model.parameters()))
    assert_close(model.state_dict(), plainly_trained(5))


def test_ctrl_c_waits_for_the_end_of_the_round(tmp_path: Path) -> None:
    class Interrupted(optim.SGD):
        def end_round(self, local_update: object) -> None:
            signal.raise_signal(signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), Interrupted(model.parameters()))
        with pytest.raises(KeyboardInterrupt):
            train(model, opt, range(STEPS))
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler
    assert opt.progress.round == 1


def test_a_peer_that_leaves_at_the_end_of_a_round_changes_nothing_after_saving(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.AdamW(model.parameters()))
        train(model, opt, range(2))
        swarm.stop()
        wait_until(lambda: swarm.node.life.phase is Phase.LEAVING)  # saving awaits the round's last step
        train(model, opt, range(2, 3))
    saved = checkpoint_list.select(tmp_path, "latest")
    assert (saved.step, saved.round) == (3, opt.progress.round)


def test_validation_leaves_the_model_and_its_mode_unchanged(tmp_path: Path) -> None:
    records, model = list[Any](), small_cnn()
    with open_swarm(tmp_path, on_event=records.append) as swarm:
        opt = peer.Optimizer(swarm, model, optim.AdamW(model.parameters()), eval_fn=lambda: batch_loss(model, 99))
        train(model, opt, range(STEPS))
    assert_close(model.state_dict(), plainly_trained())
    last = [each["loss"] for each in records if each["event"] == "validation"][-1]
    assert last == pytest.approx(batch_loss(model.eval(), 99).item())


@pytest.mark.slow
def test_a_profiler_shows_everything_that_runs_on_the_training_thread(tmp_path: Path) -> None:
    model = small_cnn()
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model, optim.AdamW(model.parameters()), eval_fn=lambda: batch_loss(model, 99))
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], acc_events=True) as profiler:
            train(model, opt, range(STEPS))
    ranges = [event for event in profiler.events() if event.name.startswith("peer::")]
    assert {event.name for event in ranges} == {row[0].strip("`") for row in rows("library.md", "Profiling")}
    assert [event.name for event in ranges if event.cpu_parent is None] == ["peer::step"] * STEPS


def with_bias(value: float, is_trained: bool = True) -> nn.Module:
    model = nn.Linear(2, 2)
    nn.init.constant_(model.bias.requires_grad_(is_trained), value)
    return model


def sharded() -> Any:
    return type("FullyShardedDataParallel", (nn.Linear,), {})(2, 2)  # The real one needs a GPU.


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (sharded, "FSDP"),
        (lambda: small_cnn().bfloat16(), "bfloat16"),
        (lambda: nn.LazyLinear(2), "uninitialized"),
        (lambda: nn.Linear(2, 2, device="meta"), "'weight' is on the meta device"),
        (lambda: with_bias(torch.nan), "'bias' contains NaN.*to_empty"),
        (lambda: with_bias(1e30), "'bias' contains NaN.*to_empty"),
        (lambda: with_bias(torch.nan, is_trained=False), "'bias' contains NaN.*to_empty"),
        (lambda: small_cnn().requires_grad_(False), "no trainable"),
    ],
)
def test_an_unsupported_model_is_refused(tmp_path: Path, build: Callable[[], nn.Module], reason: str) -> None:
    with pytest.raises(peer.PeerError, match=reason), open_swarm(tmp_path) as swarm:
        peer.Optimizer(swarm, model := build(), optim.SGD(model.parameters()))


def test_a_parameter_that_is_unfrozen_later_is_reported(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.SGD(model.parameters()))
        with pytest.raises(peer.PeerError, match="unfrozen"):
            train(model.requires_grad_(), opt, range(STEPS))


def test_a_refused_home_names_the_setting_that_has_changed(tmp_path: Path) -> None:
    peer.create_run(replace(RUN, outer=replace(RUN.outer, max_lr_scale=1.5)), tmp_path).store(Home(tmp_path))
    with pytest.raises(peer.PeerError, match=r"\): outer\.max_lr_scale was 1\.5 [^;]*$"), open_swarm(tmp_path):
        pass


def test_a_home_is_refused_for_another_run_or_model(tmp_path: Path) -> None:
    run = peer.create_run(replace(RUN, task={"betas": (0.9, None), "note": "'''\n"}), tmp_path)
    assert peer.create_run(replace(RUN, task=run.task), tmp_path) == run
    run.store(Home(tmp_path))
    assert peer.Run.load(tmp_path / "run.toml").run_id == run.run_id
    with pytest.raises(peer.PeerError, match="belongs to run"), open_swarm(tmp_path):
        pass
    with open_swarm(tmp_path / "b") as swarm:
        train(model := small_cnn(), peer.Optimizer(swarm, model, optim.SGD(model.parameters())), range(1))
    with pytest.raises(peer.PeerError, match="another model"), open_swarm(tmp_path / "b") as swarm:
        peer.Optimizer(swarm, other := nn.Linear(2, 2), optim.SGD(other.parameters()))


class Unusual(nn.Module):
    """A model with sparse gradients, extra state, and derived, growing and expanded buffers."""

    history: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.calls = nn.Embedding(4, 3, sparse=True), 0
        self.linear = nn.utils.parametrizations.spectral_norm(nn.Linear(3, 2))
        self.register_buffer("positions", torch.arange(4).expand(2, 4))
        self.register_buffer("history", torch.zeros(0))

    def forward(self) -> Any:
        self.history, self.calls = torch.ones(self.calls + 1), self.calls + 1
        return self.linear(self.embedding(self.positions)).square().mean()

    def get_extra_state(self) -> int:
        return self.calls

    def set_extra_state(self, state: int) -> None:
        self.calls = state


def test_an_unusual_model_with_two_optimizers_recovers_from_nan_and_is_saved_completely(tmp_path: Path) -> None:
    model = Unusual()
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model, optim.SGD(model.embedding.parameters(), momentum=0.9))
        opt.register_state("second", second := optim.Adam(model.linear.parameters()))
        while not opt.finished:
            model.zero_grad()
            (model() * (torch.nan if model.calls == 4 else 1)).backward()
            second.step()
            opt.step()
    with open_swarm(tmp_path) as swarm:
        swarm.stop()  # even then the caller gets the trained model
        peer.Optimizer(swarm, resumed := Unusual(), optim.SGD(resumed.embedding.parameters()))
    assert_close(resumed.state_dict(), model.state_dict())
    assert opt.progress.revision and resumed().isfinite()


def test_ctrl_c_during_shutdown_does_not_skip_the_checkpoint(tmp_path: Path) -> None:
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt), open_swarm(tmp_path) as swarm:  # noqa: PT012
        swarm.register_pause_hook(lambda: signal.raise_signal(signal.SIGINT))
        train(model := small_cnn(), peer.Optimizer(swarm, model, optim.AdamW(model.parameters())), range(2))
    signal.signal(signal.SIGINT, previous)
    assert checkpoint_list.select(tmp_path, "latest").step == 2


@pytest.mark.parametrize("is_converted_later", [False, True])
def test_channels_last_trains_like_a_plain_loop(tmp_path: Path, is_converted_later: bool) -> None:
    convert = partial(nn.utils.convert_conv2d_weight_memory_format, memory_format=torch.channels_last)
    model = small_cnn() if is_converted_later else convert(small_cnn())
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model, optim.AdamW(model.parameters()))
        train(convert(model) if is_converted_later else model, opt, range(STEPS))
    assert_close(model.state_dict(), plainly_trained())


def test_a_conversion_to_bfloat16_is_refused_at_the_first_step(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.SGD(model.parameters()))
        model.bfloat16()
        with pytest.raises(peer.PeerError, match="autocast"):
            opt.step()


def test_a_grad_scaler_that_skips_every_step_does_not_loop_forever(tmp_path: Path) -> None:
    scaler = torch.amp.GradScaler("cpu")
    with pytest.raises(peer.PeerError, match="skipped"), open_swarm(tmp_path) as swarm:  # noqa: PT012
        opt = peer.Optimizer(swarm, model := nn.Linear(1, 1), optim.SGD(model.parameters()))
        for _ in range(1000):
            torch.autograd.backward(scaler.scale(model(torch.ones(1)) * torch.nan))
            scaler.step(opt)
            scaler.update()
            opt.zero_grad()


def test_exchanges_can_read_the_weights_while_a_closure_runs(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm, ThreadPoolExecutor(1) as other_thread:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.SGD(model.parameters()))
        view = WeightsView(opt._swarm.node._parts.replica.state, opt._swarm.node._parts.replica.lock)
        assert opt.step(lambda: other_thread.submit(view.norm).result(DEADLINE_S)) > 0


def test_recorded_losses_are_averaged_and_recorded_work_is_summed(tmp_path: Path) -> None:
    records = list[Any]()
    with open_swarm(tmp_path, on_event=records.append) as swarm:
        opt = peer.Optimizer(swarm, model := small_cnn(), optim.SGD(model.parameters()))
        for _ in range(3):
            opt.record(torch.tensor(1.0), work=5)
            opt.record(2.0, work=2)
            opt.step()
    assert [(each["loss"], each["tokens"]) for each in records if each["event"] == "round"] == [(1.5, 21)]
