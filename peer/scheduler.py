"""A learning rate scheduler that follows the progress of the run instead of counting this peer's steps."""

from copy import deepcopy
from typing import Any, SupportsIndex

from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from peer.errors import ConfigError
from peer.node.schedule_check import PLATEAU_PROBLEM
from peer.optimizer import Optimizer


class Scheduler(LRScheduler):
    """Stretches a PyTorch scheduler over the run, so that all peers use the same learning rate at the same time.

    The wrapped scheduler is kept at step ``opt.completed * total_steps``, regardless of when this peer has joined or
    restarted and of how fast it is. It therefore does not need to be saved.
    The training loop must last until ``opt.finished``.

    Args:
        opt: The optimizer whose run is followed.
        scheduler: A scheduler of `opt` or of one of the script's other optimizers. It is first returned to its
            beginning, so it does not matter whether a checkpoint has been loaded into it or into its optimizer.
        total_steps: The number of calls to ``scheduler.step()`` for which the schedule was designed.

    Raises:
        PeerError: If the scheduler is not PyTorch's or depends on a metric, or if `total_steps` is not positive.

    Example:
        ```python
        scheduler = peer.Scheduler(opt, CosineAnnealingLR(opt, T_max=1000), total_steps=1000)
        while not opt.finished:
            ...
            opt.step()
            scheduler.step()
        ```
    """

    def __init__(self, opt: Optimizer, scheduler: LRScheduler, total_steps: int) -> None:
        if not can_follow(scheduler):
            raise ConfigError(_explain_refusal(scheduler))
        if total_steps < 1:
            raise ConfigError(f"total_steps must be at least 1, but got {total_steps}")
        self.optimizer = scheduler.optimizer
        self._opt = opt
        self._scheduler = scheduler
        self._total_steps = total_steps
        self._position = 0
        # Advancing before the optimizer's first step is intended here, so PyTorch must not warn about it.
        self.optimizer._opt_called = True  # type: ignore[attr-defined]
        self.rewind()
        self.step()

    def step(self, epoch: int | None = None) -> None:
        """Move the wrapped scheduler to the current position of the run. `epoch` is ignored."""
        target = min(int(self._opt.schedule_position() * self._total_steps), self._total_steps - 1)
        if target < self._position:  # The run has been extended or rolled back.
            self.rewind()
        while self._position < target:
            self._scheduler.step()
            self._position += 1

    def rewind(self) -> None:
        """Return the wrapped scheduler and the learning rates to the beginning of the schedule.

        Many schedulers compute the next learning rate from the present one, which a checkpoint may have restored.
        """
        for group in self.optimizer.param_groups:
            initial_lr = group.get("initial_lr", group["lr"])
            group["lr"] = group["lr"].fill_(initial_lr) if isinstance(group["lr"], Tensor) else initial_lr
        _restart(self._scheduler, is_active=True)
        self._position = 0

    def get_last_lr(self) -> list[Any]:
        """Return the learning rate of each parameter group."""
        return self._scheduler.get_last_lr()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped scheduler."""
        return self._scheduler.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Do nothing, because the state follows from the progress of the run."""

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Copy and pickle as the wrapped scheduler, because a copy cannot follow the run."""
        return self._scheduler.__reduce_ex__(1)  # Later protocols require the class of `self`.

    def __getattr__(self, name: str) -> Any:
        """Forward any other attribute, such as ``last_epoch``, to the wrapped scheduler."""
        return getattr(vars(self).get("_scheduler"), name)


def can_follow(scheduler: object) -> bool:
    """Return whether a scheduler depends only on the number of its steps."""
    return isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)


def _restart(scheduler: Any, is_active: bool) -> None:
    """Leave a scheduler as its constructor does. Only an active one sets the learning rates."""
    if isinstance(scheduler, SequentialLR | ChainedScheduler):
        is_sequence = isinstance(scheduler, SequentialLR)
        for number, part in enumerate(scheduler._schedulers):
            _restart(part, is_active and not (is_sequence and number))
        scheduler.last_epoch = 0 if is_active else -1
        scheduler._last_lr = [deepcopy(group["lr"]) for group in scheduler.optimizer.param_groups]
        return
    scheduler.last_epoch = -1
    if is_active:
        scheduler._initial_step()


def _explain_refusal(scheduler: object) -> str:
    if isinstance(scheduler, ReduceLROnPlateau):
        return f"{PLATEAU_PROBLEM}. To keep it anyway, do not wrap it, and save it with opt.register_state()"
    example = "lr = get_lr(int(opt.schedule_position() * total_steps))"
    if hasattr(scheduler, "step_update"):  # timm's schedulers are told their position, in both units.
        example = (
            "scheduler.step(int(opt.schedule_position() * epochs)) and "
            "scheduler.step_update(int(opt.schedule_position() * epochs * updates_per_epoch))"
        )
    return (
        f"{type(scheduler).__name__} is not a PyTorch LRScheduler, so it cannot be wrapped; give it the position in "
        f"the run instead of the script's own count. Before each step, run: {example}"
    )
