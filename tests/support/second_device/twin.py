# mypy: ignore-errors
"""A torch device, "twin", that computes on the CPU but is as strict as CUDA; built on torch's untyped internals.

It raises on operations that mix devices, on CPU generators and on .numpy(). `COUNTS` records, per calling line: "sync"
(the host would block), "op", "up" and "down" (bytes copied), and "race" (unsynchronized access from two streams, at
least one of which writes). In the named packages, "cuda" is rewritten to "twin" on import, so that their CUDA branches
run and `--device auto` selects it.

It cannot be uninstalled, so tests use it in subprocesses: `sitecustomize.py` installs it whenever this folder is on
PYTHONPATH. Subprocesses append their races, and "computed" at their first matrix product, to the file TWIN_LOG.
`CARD.before_op` is called with the name of each operation and may raise. So may `CARD.on_allocation`, which is called
for each operation that needs new memory on the device, before that operation has had any effect.

It does not model speed, compilation, NCCL, real memory limits, pinned memory, reuse of freed memory across streams, or
CUDA kernels. Its rules are based on knowledge of CUDA, not on measurements.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from types import SimpleNamespace

import torch
from torch.utils import _foreach_utils, backend_registration
from torch.utils._pytree import tree_leaves, tree_map

NAME = "twin"
CARD = SimpleNamespace(
    capability=(8, 6), free_bytes=11 << 30, total_memory=12 << 30, uuid="none", before_op=lambda name: None
)
CARD.on_allocation = lambda name: None
COUNTS: defaultdict[str, Counter[str]] = defaultdict(Counter)

aten = torch.ops.aten
_INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_WAITING = {aten._local_scalar_dense, aten.equal, aten.allclose, aten.nonzero, aten.masked_select, aten._unique2}
_WAITING |= {aten._linalg_check_errors, aten._linalg_svd}
_FACTORIES = ["empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step", "eye", "eye.m"]
_HALF = ["linear", "addmm", "mm", "bmm", "baddbmm", "matmul", "scaled_dot_product_attention"]
_FULL = ["layer_norm", "softmax.int", "log_softmax.int"]
_packages, _libraries, _lock, _thread = {"__main__"}, [], threading.RLock(), threading.local()


@cache
def _log_once(line):
    with open(os.environ["TWIN_LOG"], "a") as file:
        print(line, file=file)


def is_called_from(function):
    frame = sys._getframe()
    while (frame := frame.f_back) and frame.f_code.co_name != function:
        pass
    return frame is not None


def _caller() -> str:
    frame = sys._getframe()
    while frame := frame.f_back:
        module = frame.f_globals.get("__name__", "")
        if module.partition(".")[0] in _packages and frame.f_globals is not globals():
            return f"{module}:{frame.f_lineno}"
    return "elsewhere"


# ------------------------------------------------------------------ streams, as vector clocks

_finished: Counter[Stream] = Counter()
"""Maps each stream to the operations that the host has synchronized with."""


class Event:
    def __init__(self, blocking=False):
        self.clock = Counter()

    def synchronize(self):
        global _finished
        with _lock:
            COUNTS["sync"][_caller()] += 1
            _finished |= self.clock


class Stream:
    def __init__(self, device=None):
        self.device, self.clock = device, Counter()

    def record_event(self, event=None):
        event = event or Event()
        with _lock:
            event.clock = Counter(self.clock)
        return event

    def wait_event(self, event):
        with _lock:
            self.clock |= event.clock

    def synchronize(self):
        self.record_event().synchronize()

    def launch(self, used, written):
        here = _caller()
        COUNTS["op"][here] += 1
        self.clock[self] += 1
        for tensor in used:
            uses, writes = vars(tensor.untyped_storage()).setdefault("uses", {}), id(tensor) in written
            for (other, wrote), (tick, there) in uses.items():
                if (wrote or writes) and tick > max(self.clock[other], _finished[other]):
                    COUNTS["race"][f"{here} after {there}"] += 1
                    _log_once(f"race: {here} after {there}")
            uses[self, writes] = self.clock[self], here


_default = Stream()


def current_stream(device=None):
    return getattr(_thread, "stream", _default)


@contextmanager
def stream(chosen):
    before = current_stream()
    _thread.stream = chosen or before
    try:
        yield
    finally:
        _thread.stream = before


# ------------------------------------------------------------------ tensors


class TwinTensor(torch.Tensor):
    """A tensor on the device, backed by the CPU tensor `numbers`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, numbers):
        layout = {"strides": numbers.stride(), "storage_offset": numbers.storage_offset(), "dtype": numbers.dtype}
        self = torch.Tensor._make_wrapper_subclass(cls, numbers.shape, device=f"{NAME}:0", **layout)
        self.numbers = numbers
        return self

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        # In inference mode, composite operations such as `to` arrive here before they are decomposed.
        if torch._C._dispatch_has_kernel_for_dispatch_key(op.name(), "CompositeImplicitAutograd"):
            return op.decompose(*args, **(kwargs or {}))
        return _run(op, *args, **(kwargs or {}))

    def __repr__(self):
        return f"{NAME}:{self.numbers!r}"

    def numpy(self, force=False):
        if not force:
            raise TypeError(f"can't convert {NAME}:0 device type tensor to numpy. Use Tensor.cpu() first.")
        return self.detach().cpu().numpy()

    def tolist(self):
        return self.cpu().tolist()

    def untyped_storage(self):
        return self.numbers.untyped_storage()

    def data_ptr(self):
        return self.numbers.data_ptr()


def _tensors(tree):
    return [each for each in tree_leaves(tree) if isinstance(each, torch.Tensor)]


def _to_host(value):
    if isinstance(value, torch.Generator):
        raise RuntimeError(f"Expected a '{NAME}' device type for generator but found 'cpu'")
    if isinstance(value, torch.device) and value.type == NAME:
        if value.index:
            raise RuntimeError("invalid device ordinal")
        return torch.device("cpu")
    return value.numbers if isinstance(value, TwinTensor) else value


def _run(op, *args, **kwargs):
    """Validate an operation as CUDA would, count it, and run it on the CPU."""
    kind, schema = op.overloadpacket, op._schema.arguments
    CARD.before_op(kind.__name__)
    if kind in (aten.mm, aten.bmm, aten.addmm):
        _log_once("computed")
    named = dict(zip((each.name for each in schema), args, strict=False)) | kwargs
    written = _tensors([named.get(each.name) for each in schema if each.alias_info and each.alias_info.is_write])
    given, written = _tensors(named), {id(each) for each in written}
    on_host = [each for each in given if not isinstance(each, TwinTensor)]
    leaves = kwargs.get("device") is not None and kwargs["device"].type != NAME
    waits = kind in _WAITING
    if (kind is aten.copy_ and on_host) or (kind is aten._to_copy and leaves):
        COUNTS["down" if isinstance(given[-1], TwinTensor) else "up"][_caller()] += given[-1].nbytes
        waits = not named.get("non_blocking")
    elif kind in _INDEXING and isinstance(args[0], TwinTensor):
        waits = any(each.is_cpu or each.dtype is torch.bool for each in _tensors(args[1]))
    elif any(each.ndim or id(each) in written or "_fused_" in op.name() for each in on_host):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {NAME}:0 and cpu in {op}")
    if kind is aten.masked_fill_ and on_host:
        raise RuntimeError("expected self and mask to be on the same device")
    is_view = op.is_view or kind is aten._unsafe_view
    returns_new = any(each.alias_info is None and "Tensor" in str(each.type) for each in op._schema.returns)
    # CUDA copies between the host and a non-contiguous tensor through a temporary tensor on the device.
    is_transfer = (kind is aten.copy_ and on_host) or leaves
    is_staged = is_transfer and any(isinstance(each, TwinTensor) and not each.is_contiguous() for each in given)
    if is_staged or (returns_new and not (is_view or leaves)):
        CARD.on_allocation(kind.__name__)
    result = op(*tree_map(_to_host, args), **tree_map(_to_host, kwargs))
    same = {id(_to_host(each)): each for each in given if id(each) in written}

    def back(value):
        if not isinstance(value, torch.Tensor) or leaves:
            return value
        if id(value) not in same:
            return TwinTensor(value)
        if same[id(value)].shape != value.shape:  # such as squeeze_
            same[id(value)].data = TwinTensor(value)
        return same[id(value)]

    result = tree_map(back, result)
    if not is_view and "empty" not in op.name():
        with _lock:
            made = _tensors(result)
            used = [each for each in given + made if isinstance(each, TwinTensor)]
            current_stream().launch(used, written | set(map(id, made)))
    if waits:
        current_stream().synchronize()
    return result


def _autocast(op, dtype, *args, **kwargs):
    def cast(value):
        eligible = isinstance(value, TwinTensor) and value.is_floating_point()
        return value.to(dtype or torch.get_autocast_dtype(NAME)) if eligible else value

    with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)):
        return op(*tree_map(cast, args), **tree_map(cast, kwargs))


# ------------------------------------------------------------------ installation


class _Module(backend_registration._DummyBackendModule):
    """torch.twin: the required subset of torch.cuda."""

    Stream, Event, OutOfMemoryError = Stream, Event, torch.OutOfMemoryError
    stream, current_stream = staticmethod(stream), staticmethod(current_stream)
    get_amp_supported_dtype = staticmethod(lambda: [torch.float16, torch.bfloat16])
    get_device_capability = staticmethod(lambda device=None: CARD.capability)
    get_device_name = staticmethod(lambda device=None: "a CPU in disguise")
    get_device_properties = staticmethod(lambda device=None: CARD)
    mem_get_info = staticmethod(lambda device=None: (CARD.free_bytes, CARD.total_memory))
    device_count = staticmethod(lambda: 1)
    empty_cache = staticmethod(lambda: None)


def _op(name):
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def install(*packages: str) -> torch.device:
    """Register the device, once per process. "cuda" refers to it in `packages`, which must not be imported yet."""
    backend_registration._setup_privateuseone_for_python_backend(NAME, _Module())
    ops, others = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    _libraries.extend((ops, others))
    for name in _FACTORIES:
        ops.impl(name, partial(_run, _op(name)), "PrivateUse1")
    ops.impl("_copy_from", lambda source, to, *rest: _run(aten.copy_.default, to, source, *rest), "PrivateUse1")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in _HALF + _FULL:
        ops.impl(name, partial(_autocast, _op(name), torch.float32 if name in _FULL else None), "AutocastPrivateUse1")
    # so that torch chooses foreach kernels where it would on CUDA
    _foreach_utils._foreach_supported_types.append(TwinTensor)
    sys.modules["torch.optim.optimizer"]._foreach_supported_types.append(TwinTensor)
    torch.__future__.set_swap_module_params_on_conversion(True)  # keeps tied weights tied
    torch.Tensor.backward = torch.autograd.set_multithreading_enabled(False)(torch.Tensor.backward)
    torch.autograd.set_multithreading_enabled(True)
    torch.Tensor.pin_memory = lambda self: self.clone()
    empty = torch.empty
    torch.empty = lambda *args, pin_memory=False, **kwargs: empty(*args, **kwargs)
    _packages.update(packages)
    get_code = SourceFileLoader.get_code

    def renamed(loader, module):
        if module.partition(".")[0] not in packages:
            return get_code(loader, module)
        return loader.source_to_code(re.sub(r"(?<!version\.)\bcuda\b", NAME, loader.get_source(module)), loader.path)

    SourceFileLoader.get_code = renamed
    return torch.device(NAME)
