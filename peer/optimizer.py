"""A torch optimizer wrapper for training in a swarm."""

import logging
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, SupportsIndex
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from peer.distributed.job_stepper import JobStepper
from peer.distributed.rendezvous import find_rank, has_process_group
from peer.errors import ConfigError
from peer.lordo import LoRDO
from peer.node.stepper import Progress as Progress
from peer.node.stepper import Stateful, Stepper, StepperOptions
from peer.replica.batch_fingerprint import BatchFingerprint
from peer.replica.buffer_checks import AveragedBuffers, BatchNormCheck
from peer.replica.buffer_roles import BufferRoles as BufferRoles
from peer.replica.conversions import Conversions
from peer.replica.model_checks import check_initialized, check_supported, is_sharded, local_tensor, make_contiguous
from peer.replica.overwrites import OverwriteGuard
from peer.replica.replica import Offload
from peer.replica.state import Tensors, all_finite, copy_tensors, state_of
from peer.replica.validator import EvalFn, ModelObserver, in_eval_mode
from peer.run.definition import OuterConfig
from peer.swarm import AsyncSwarm, Swarm, abort, end_run, finish, secret_seed
from peer.system import runtime
from peer.system.profiling import profiled

logger = logging.getLogger(__name__)

_PLACES: WeakKeyDictionary[Swarm, tuple[int, str]] = WeakKeyDictionary()
"""The thread in which each swarm is trained, and its run id."""

MAX_SKIPPED_STEPS = 100
"""Number of consecutive steps with non-finite gradients that a GradScaler may skip before training fails."""


class Optimizer(torch.optim.Optimizer):
    """Wraps a torch optimizer so that its model is trained together with the other peers of a swarm.

    The constructor blocks until the initial state has been loaded from a local checkpoint or downloaded from another
    peer. The first peer of a new run keeps its current weights. After construction, the model is modified only during
    calls to `step`, `poll`, `end_run` and `finish`, and when the swarm is closed.

    The ranks of a torch.distributed job form one peer. The model must then be trained with DDP or FSDP2, and all ranks
    must create the optimizer and call `step`, `poll`, `register_state`, `end_run` and `finish` in the same order.
    The work that they pass is summed, and their losses, including those of `eval_fn`, are averaged.

    Args:
        swarm: A swarm that is not yet attached to an optimizer. It is opened if necessary.
        model: The model to train, which must already be on its target device. Trainable parameters must be float32
            tensors. Use autocast for mixed precision. The trainable parameters and the running statistics of
            normalization layers are averaged across peers, and are converted to the contiguous memory format.
        optimizer: The optimizer to wrap. The wrapper shares its parameter groups and state instead of copying them.
        eval_fn: A function that returns the model's validation loss, or yields one loss per batch. It is called in eval
            mode with gradients disabled. If provided, it is used to select the best checkpoint, and to
            ensure that trained weights are never replaced by worse weights. If omitted, this peer trusts
            the progress reported by other peers. If all peers use the same validation set, set ``eval_fn.dataset`` to
            the name of that dataset so that peers can compare their losses.
        private_eval_fn: Like `eval_fn`, but on data that other peers cannot know, such as a few training batches that
            were drawn at random. It must use the same data in every call. If provided, it replaces `eval_fn` in
            judging another peer's weights, which that peer could have fitted to a public validation set.
        observer: An object that measures the first and the final model of this peer. With ``non_iid``, or if
            ``eval_fn.is_advisory`` is True, it decides instead of `eval_fn` whether the final model is degraded.
        offload: Whether to offload the outer optimizer's state (one copy of the parameters) to the CPU.
        share_frozen: Whether to include frozen parameters in checkpoints and downloads. Set to False if every peer
            loads the frozen parameters itself, as with the base model of a LoRA adapter. A joiner then compares a
            sample of each with its donor's, and all peers compare them in full at the end of the run. Frozen
            parameters must not change during training.
        buffers: The roles of buffers that change during training, such as
            ``{"quantizer.*": "average", "queue": "local"}``. Each key is a name in the model's state_dict, in which
            ``*`` matches any text, and the last key that matches applies. An "average" buffer must be float32, and is
            averaged without outer momentum. A "local" buffer may differ between peers. By default, running statistics
            are averaged, and any other buffer that changes causes a warning. All peers must choose the same roles.

    Raises:
        PeerError: If the model is unsupported or does not match the checkpoint, or if the swarm cannot be joined.

    Example:
        ```python
        opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
        while not opt.finished:
            x, y = next_batch()
            loss = loss_fn(model(x), y)
            loss.backward()
            opt.step(loss=loss)
            opt.zero_grad()
        opt.finish()
        ```
    """

    _step_supports_amp_scaling = False  # A GradScaler unscales the gradients itself, even for a fused optimizer.

    def __init__(
        self,
        swarm: Swarm,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        eval_fn: EvalFn | None = None,
        private_eval_fn: EvalFn | None = None,
        observer: ModelObserver | None = None,
        offload: bool | Offload = False,
        share_frozen: bool = True,
        buffers: BufferRoles | None = None,
    ) -> None:
        if isinstance(swarm, Swarm) and find_rank()[1] > 1:
            swarm.open()  # If only one rank's shard is refused, the others must be told why.
        check_supported(model, optimizer, buffers)
        state = state_of(model, roles=buffers)
        check_initialized(state)
        make_contiguous(model, optimizer)
        self._model = model
        self._inner = optimizer
        self._swarm = swarm.open()
        _warn_of_shared_thread(swarm)
        self._weights = state.weights
        self._averaged_buffers = AveragedBuffers(model, self._weights)
        self._conversions = Conversions(model, state_of(model, share_frozen, buffers))
        is_leader = swarm.job is None or swarm.job.is_leader
        self._batch_norm = BatchNormCheck(model, self._weights) if is_leader and swarm.run.exchange.non_iid else None
        self._has_warned = False
        self._recorded_losses: list[Tensor | float] = []
        self._recorded_work: int | None = None
        self._clearings = 0  # calls to `zero_grad` since the last step
        self._final_tensors: Tensors | None = None
        swarm.info.model = swarm.info.model or type(getattr(model, "module", model)).__name__
        swarm.info.parameters = sum(each.numel() for each in model.parameters())
        if isinstance(offload, bool):
            offload = {"anchor": self._weights} if offload else {}
        options = StepperOptions(
            eval_fn, private_eval_fn, observer, offload, share_frozen, buffers or {}, self._evaluating
        )
        try:
            self._stepper = _create_stepper(swarm, model, optimizer, options)
        except BaseException as error:
            abort(swarm, error)
            raise
        swarm.as_trained = self._as_trained
        if isinstance(optimizer, LoRDO):
            optimizer.update_interval = None  # Its bases now follow the local update of each round.
        components = swarm.node.components if is_leader else None
        self._replica = components.replica if components else None
        self._overwrites = OverwriteGuard(_find_wrapped(self._weights, optimizer), self._replica)
        self._batches = BatchFingerprint(model)
        if is_leader:
            swarm.node.life.pause_hooks.append(self._batches.stop)
        self._notice_end()
        if is_leader:
            _warn_of_other_optimizers(self._weights, optimizer, swarm.run.outer)
        if swarm.has_run_ended:
            logger.info("the run is complete, so this peer takes no steps; to start a new run, use a new home")

    @profiled("step")
    def step(
        self, closure: Callable[[], Any] | None = None, *, loss: Tensor | float | None = None, work: int | None = None
    ) -> Any:
        """Perform an inner optimization step and apply the deltas received from other peers.

        This method also performs an outer step and saves a checkpoint whenever they are due.

        This method blocks while this peer is paused, and during the final averaging after the last round. During
        training, it waits for other peers only if the run sets ``max_steps_per_sweep``. Once `finished` is True, it no
        longer trains the model.

        Args:
            closure: An optional closure that is passed to the wrapped optimizer.
            loss: Training loss of the batch. The loss is shown by `peer status` and used to detect divergence.
            work: Batch size, in the unit given by `Run.unit`. Required if peers use different batch sizes. In a job,
                pass the size of this rank's own batch. By default, a step counts as 1, even that of several ranks.

        Returns:
            The result of the wrapped optimizer's step.

        Raises:
            PeerError: If the peer has failed, for example because training keeps diverging.
        """
        if not (closure is None or callable(closure)) or (work or 0) < 0:
            raise ConfigError("step() expects a callable closure and work >= 0; pass the loss as step(loss=loss)")
        self._clearings = 0
        if self._conversions.is_active and not self.finished:
            self._stepper.check_unchanged()
        if closure is not None:
            closure = partial(self._run_closure, closure)
        with self._taking_over(is_step=True):
            result = self._stepper.step(closure, *self._take_recorded(loss, work))
        if self._batch_norm is not None:
            self._batch_norm.check()
        if self._replica is not None and not self.finished:
            self._batches.count_step()
            self._replica.batches_hash = self._batches.value
        if self._final_tensors is not None:
            copy_tensors(self._weights, self._final_tensors)
            if not self._has_warned:
                logger.warning("this peer has left the swarm, so step() has no effect; stop once `finished` is True")
            self._has_warned = True
        self._notice_end()
        return result

    def poll(self) -> None:
        """Apply the deltas received from other peers without performing a step.

        This method blocks while this peer is paused. Calling it is optional, but can be useful during a long wait
        between steps. Do not call it between a forward and a backward pass. It has no effect while the model is
        converted to another dtype or device.

        Raises:
            PeerError: If the peer has failed.
        """
        if self._conversions.is_active:
            if isinstance(self._stepper, JobStepper):  # The other ranks wait for this call.
                self._stepper.poll(is_converted=True)
            return
        with self._taking_over():
            self._stepper.poll()
        self._notice_end()

    def end_run(self) -> None:
        """End the run before its planned end, for example because the validation loss has stopped improving.

        On the organizer's peer, this method ends the run for all peers with the current round, as
        ``peer run amend --finish-in 1`` does. On any other peer, or if that amendment cannot be made, it ends only
        this peer's loop and logs a warning. In both cases, it blocks during the final averaging, and `finished` is True
        afterward. Call `finish` as usual.

        Raises:
            PeerError: If the peer has failed.
        """
        with self._taking_over():
            end_run(self._swarm)
        self._notice_end()

    def finish(self) -> bool:
        """End training with the final averaging, save a checkpoint, and leave the swarm.

        Call this method after the training loop and before using the model. If the loop has ended before the run, this
        peer follows the swarm's model until the other peers have finished too. To leave at once, call `Swarm.close`.

        Returns:
            `Swarm.is_one_model`. If it is False after the end of training, a warning also gives the reason.

        Raises:
            PeerError: If the peer has failed.
        """
        self._batches.stop()
        with self._taking_over():
            if self._final_tensors is not None:  # A rollout may have gone on after `poll` had ended the run.
                copy_tensors(self._weights, self._final_tensors)
            return finish(self._swarm)

    def record(self, loss: Tensor | float | None = None, work: int | None = None) -> None:
        """Provide the arguments of the next `step`, if a wrapper such as accelerate's calls it without arguments.

        With gradient accumulation, call this method for each batch. The losses are averaged, and the work is summed.
        """
        if loss is not None:
            self._recorded_losses.append(loss.detach().mean() if isinstance(loss, Tensor) else loss)
        if work is not None:
            self._recorded_work = work + (self._recorded_work or 0)

    def register_state(self, name: str, stateful: Stateful) -> None:
        """Register an object to be saved in this peer's checkpoints.

        If the peer has resumed from a checkpoint that contains `name`, the object's state is restored immediately.

        Args:
            name: A unique name that identifies the object across restarts.
            stateful: An object with ``state_dict`` and ``load_state_dict``, such as a learning rate scheduler, a
                GradScaler or a stateful data loader.

        Raises:
            PeerError: If `stateful` lacks these methods, or its state can only be saved with pickle.
        """
        if not (hasattr(stateful, "state_dict") and hasattr(stateful, "load_state_dict")):
            raise ConfigError(
                f"'{name}' is a {type(stateful).__name__}, which cannot be restored; pass an object with the methods "
                "state_dict() and load_state_dict(state)"
            )
        self._stepper.register_state(name, stateful)

    def offload(self) -> None:
        """Move the outer optimizer's state to the CPU, for example after running out of GPU memory."""
        self._stepper.offload()

    @property
    def finished(self) -> bool:
        """Whether this peer has left the swarm permanently, because the run is over or the swarm was stopped."""
        return self._stepper.finished

    @property
    def shard(self) -> int:
        """Index of the data shard that this peer should read, in ``range(Run.shards)``. It is not a rank.

        To order a dataset, use `seed` or `peer.ShardSampler` instead. The index can change during training if another
        peer is reading the same shard.
        """
        return self._stepper.shard

    @property
    def seed(self) -> int:
        """A seed for the order of the data, which differs between peers, between ranks, and after a restart.

        It changes with every step. Pass it to whatever draws the batches, once this optimizer has been created, as in
        ``torch.manual_seed(opt.seed)``. It derives from a random secret, so other peers cannot compute it. It has only
        31 bits, however, which is too few for cryptography.
        """
        return derive_seed(self, 0) + find_rank()[0]

    @property
    def completed(self) -> float:
        """The completed fraction of the run, from 0 to 1. Peers agree on it, apart from the work in transit."""
        return self._stepper.completed

    def schedule_position(self) -> float:
        """Return `completed`, and record that the script's learning rate depends on it.

        The peer then does not warn of a schedule that counts its own steps. Instead, it warns if the training loop ends
        long before the schedule.
        """
        self._stepper.declare_schedule()
        return self.completed

    @property
    def progress(self) -> Progress:
        """The current progress of this peer and its swarm."""
        return self._stepper.progress

    # ------------------------------------------------------------------ the wrapped optimizer

    def __getattr__(self, name: str) -> Any:
        """Forward `param_groups`, `state`, `defaults`, hooks and any other attribute to the wrapped optimizer."""
        return getattr(vars(self).get("_inner"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in ("param_groups", "state", "defaults"):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Copy and pickle as the wrapped optimizer, because a copy cannot be part of the swarm."""
        return self._inner.__reduce_ex__(1)  # Later protocols require the class of `self`.

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients.

        Raises:
            PeerError: If a GradScaler keeps skipping `step`, in which case the run would never end.
        """
        count = self._clearings
        self._clearings += 1
        if count >= MAX_SKIPPED_STEPS and not self.finished:
            gradients = {name: local_tensor(each.grad) for name, each in self._weights.items() if each.grad is not None}
            if not all_finite(gradients):
                raise ConfigError(
                    f"the last {count} steps were skipped because their gradients were not finite; check the data, "
                    "use bfloat16 instead of float16, or lower the learning rate"
                )
        self._inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer.

        The result does not include the outer optimizer's state, which is saved in this peer's checkpoints instead.
        """
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer."""
        with self._stepper.updating():
            self._inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group. The parameters must have been trainable when this optimizer was created."""
        self._stepper.check_unchanged()
        self._inner.add_param_group(param_group)
        check_supported(self._model, self._inner)

    # ------------------------------------------------------------------

    @contextmanager
    def _taking_over(self, is_step: bool = False) -> Iterator[None]:
        """Take in what the script has done to the model since the last call, before the enclosed call changes it."""
        with self._as_trained(), nullcontext() if self.finished else self._overwrites.calling(is_step):
            yield

    @contextmanager
    def _as_trained(self) -> Iterator[None]:
        """Let the model consist of the tensors that the replica has, whatever the script has replaced or converted."""
        with self._conversions.undone():
            self._reattach()
            yield

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        with in_eval_mode(self._model):
            yield
        if not self._conversions.is_active:
            self._reattach()

    def _reattach(self) -> None:
        self._conversions.restore_constants()
        self._averaged_buffers.reattach()

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        result = closure()
        self._averaged_buffers.reattach()
        return result

    def _take_recorded(self, loss: Tensor | float | None, work: int | None) -> tuple[Tensor | float | None, int | None]:
        """Return the arguments of `step`, with the values from `record` as defaults."""
        if loss is None and self._recorded_losses:
            loss = sum(self._recorded_losses) / len(self._recorded_losses)
        if work is None:
            work = self._recorded_work
        self._recorded_losses.clear()
        self._recorded_work = None
        return loss, None if work is None else int(work)

    def _notice_end(self) -> None:
        """Copy the final tensors that the script changes by itself, through a forward pass or another optimizer."""
        if self.finished and self._final_tensors is None and self._swarm.end is not None:
            wrapped = _find_wrapped(self._weights, self._inner)
            self._final_tensors = {
                name: each.detach().to("cpu", copy=True) for name, each in self._weights.items() if name not in wrapped
            }


def derive_seed(opt: Optimizer, seed: int) -> int:
    """Return a 31-bit seed that depends on `seed`, the peer's secret and its number of steps, but not on the rank."""
    return random.Random(f"{secret_seed(opt._swarm)} {seed} {opt.progress.total_steps}").getrandbits(31)


def _find_wrapped(weights: Tensors, optimizer: torch.optim.Optimizer) -> Tensors:
    """Return the weights that an optimizer trains."""
    wrapped = {each for group in optimizer.param_groups for each in group["params"]}
    return {name: each for name, each in weights.items() if each in wrapped}


def _create_stepper(
    swarm: Swarm, model: nn.Module, optimizer: torch.optim.Optimizer, options: StepperOptions
) -> Stepper | JobStepper:
    job = swarm.job
    if job is not None and (job.size > 1 or is_sharded(model)):
        return JobStepper(job, swarm.node if job.is_leader else None, model, optimizer, options)
    # `peer join` commands its other ranks itself.
    if is_sharded(model) or (has_process_group() and find_rank()[1] > 1 and not isinstance(swarm, AsyncSwarm)):
        raise ConfigError(
            "the swarm was opened before this process became part of a job; open it after init_process_group, or "
            "start the script with torchrun"
        )
    return Stepper(swarm.node, model, optimizer, options)


def _warn_of_other_optimizers(weights: Tensors, optimizer: torch.optim.Optimizer, outer: OuterConfig) -> None:
    """Name the settings for adversarial training if the script seems to have a second optimizer, as a GAN does."""
    wrapped = _find_wrapped(weights, optimizer)
    others = [name for name, each in weights.items() if each.requires_grad and name not in wrapped]
    if others and (outer.gain != 1 or outer.max_lr_scale != 1):
        logger.warning(
            f"the wrapped optimizer does not train '{others[0]}'. If another optimizer trains it adversarially, as in "
            "a GAN, the swarm's larger steps can make the model collapse; pass "
            "outer=peer.OuterConfig(gain=1, max_lr_scale=1) to peer.Run, give the critic a gradient penalty, and start "
            "again in new homes. If nothing trains it, freeze it"
        )


def _warn_of_shared_thread(swarm: Swarm) -> None:
    """Warn if the calling thread already trains another peer of the same run."""
    place = runtime.current().thread_id(), swarm.run.run_id
    if any(other is not swarm and other.end is None and each == place for other, each in list(_PLACES.items())):
        logger.warning(
            "this thread already trains a peer of this run. At the end of the run, each would wait for the other until "
            "it gives up; train each peer in its own thread or process"
        )
    _PLACES[swarm] = place
