"""Trains in a swarm with transformers' ``Trainer``, its subclasses such as TRL's ``SFTTrainer``, or Lightning.

Example:
    ```python
    peer.integrations.connect(trainer, peer.Swarm(link or run, home="~/my-run"))
    ```

Start with `transformers` or `lightning`. No framework is imported until one of its trainers is passed to `connect`.
`notebook` runs `peer join` from Jupyter.
"""

from collections.abc import Callable
from typing import Any

from peer.errors import ConfigError
from peer.integrations.options import Options
lazy from peer.integrations.lightning import add_callback
lazy from peer.integrations.transformers import connect_trainer
lazy from peer.optimizer import BufferRoles
lazy from peer.swarm import Swarm


def connect(
    trainer: Any,
    swarm: Swarm,
    *,
    eval_batches: int = 8,
    eval_fn: Callable[[], Any] | None = None,
    work_fn: Callable[[Any], int] | None = None,
    share_frozen: bool | None = None,
    offload: bool = False,
    buffers: BufferRoles | None = None,
) -> Swarm:
    """Make the next ``trainer.train()`` or ``trainer.fit()`` train in a swarm.

    That call joins or resumes the run, trains until the run is over, and returns with the final model. The trainer's
    number of steps or epochs only defines its learning rate schedule, which is stretched over the run. If the
    call is interrupted, the trainer's settings are restored, and calling it again resumes.

    Args:
        trainer: A ``transformers.Trainer`` or a ``lightning.Trainer``.
        swarm: A swarm that has no optimizer yet. It is opened and closed by the trainer, unless it is already open.
        eval_batches: Number of the trainer's validation batches on which models are compared, or 0 to use none.
        eval_fn: A replacement for the trainer's validation. See `peer.Optimizer`.
        work_fn: A function that returns the size of a training batch in `Run.unit`. It is needed only for batches whose
            tokens or samples cannot be counted otherwise.
        share_frozen: See `peer.Optimizer`. Defaults to False for a peft model, and to True otherwise.
        offload: See `peer.Optimizer`.
        buffers: See `peer.Optimizer`. The names are those in the trainer's model or in the ``LightningModule``.

    Returns:
        `swarm`, whose `Swarm.is_one_model` can be checked after training.

    Raises:
        PeerError: If the trainer or one of its settings is not supported.
    """
    options = Options(eval_batches, eval_fn, work_fn, share_frozen, offload, buffers)
    packages = {base.__module__.partition(".")[0] for base in type(trainer).__mro__ if base.__name__ == "Trainer"}
    if "transformers" in packages:
        connect_trainer(trainer, swarm, options)
    elif packages & {"lightning", "pytorch_lightning"}:
        add_callback(trainer, swarm, options, "lightning.pytorch" if "lightning" in packages else "pytorch_lightning")
    else:
        raise ConfigError(
            f"expected a Trainer of transformers or Lightning, but got {type(trainer).__name__}; in any other training "
            "loop, wrap the optimizer in peer.Optimizer"
        )
    return swarm
