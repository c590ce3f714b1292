"""Named ranges that show in a `torch.profiler` trace what peerloom runs on the training thread."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from torch.autograd import profiler
from torch.profiler import record_function


@contextmanager
def profiled(name: str) -> Iterator[None]:
    """Label a block or a decorated function as "peer::NAME". Without a profiler, nothing is recorded.

    Unlike `record_function` itself, the decorator can be entered by several threads at once.
    """
    with record_function(f"peer::{name}") if profiler._is_profiler_enabled else nullcontext():
        yield
