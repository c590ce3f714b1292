# mypy: ignore-errors
"""A torch device, "twin", that computes on the CPU but is as strict as CUDA; built on torch's untyped internals.

It raises on operations that mix devices, on CPU generators and on .numpy(). `COUNTS` records, per calling line: "sync"
(the host would block), "op", "up" and "down" (bytes copied), and "race" (unsynchronized access from two streams, at
least one of which writes). "context" has the cards on which selecting a stream needs a context. Tensors take memory
from the cards of `CARD`, a `machines.Machine` that is shared with the other processes of a test.

It cannot be uninstalled, so tests use it in subprocesses: `sitecustomize.py` installs it whenever this folder is on
PYTHONPATH. Subprocesses append to the file TWIN_LOG their races, "spilled" if the card overflows, and "computed" at
their first matrix product. `CARD.before_op` is called with the name of each operation and may raise. So may
`CARD.on_allocation`, which is called for each operation that needs new memory on the device, before that operation has
had any effect. If `CARD.has_values` is False, new tensors take memory but nothing is computed, so large models can run.
After `machines.suspend`, every call of a process that has used the device fails.

It does not model speed, compilation, NCCL, fragmentation, the workspaces of libraries, reuse of freed memory across
streams, or CUDA kernels. Its rules are based on knowledge of CUDA, not on measurements.
"""

import os
import sys
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import cache, partial, partialmethod
from types import SimpleNamespace

import torch
from torch.utils import _device, _foreach_utils, backend_registration

from tests.support.second_device import machines

NAME = "twin"
CARD = sys.modules["sitecustomize"].MACHINE
CARD.before_op = CARD.on_allocation = lambda name: None
CARD.has_values = True
COUNTS: defaultdict[str, Counter[str]] = defaultdict(Counter)

aten = torch.ops.aten
_INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_WAITING = {aten._local_scalar_dense, aten.equal, aten.allclose, aten.nonzero, aten.masked_select, aten._unique2}
_WAITING |= {aten._linalg_check_errors, aten._linalg_svd}
_PRODUCTS = {aten.mm.default, aten.bmm.default, aten.addmm.default, aten.baddbmm.default}
_FACTORIES = ["empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step", "eye", "eye.m"]
_HALF = ["linear", "addmm", "mm", "bmm", "baddbmm", "matmul", "scaled_dot_product_attention"]
_FULL = ["layer_norm", "softmax.int", "log_softmax.int"]
_PACKAGES = {"__main__", *sys.modules["sitecustomize"].PACKAGES}
_libraries, _lock, _thread = [], threading.RLock(), threading.local()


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
        if module.partition(".")[0] in _PACKAGES and frame.f_globals is not globals():
            return f"{module}:{frame.f_lineno}"
    return "elsewhere"


# ------------------------------------------------------------------ the context


@cache
def _start_driver(pid):
    """Return whether CUDA works in this process, which is decided once, and the number of suspends before that."""
    return CARD.cuda_driver >= 13000 and not machines.is_driver_broken(), machines.count_suspends()


def _check_context():
    """Fail like every call of CUDA after a suspend. As on a GPU, the error of a backward pass appears later."""
    is_started, suspends = _start_driver(os.getpid())
    if not is_started:
        raise RuntimeError("CUDA unknown error - this may be due to an incorrectly set up environment")
    if machines.count_suspends() != suspends and getattr(_thread, "backward_errors", None) is None:
        raise RuntimeError("CUDA error: unspecified launch failure\nCUDA kernel errors might be reported later")


# ------------------------------------------------------------------ streams, as vector clocks

_finished: Counter[Stream] = Counter()
"""Maps each stream to the operations that the host has synchronized with."""


class Event:
    def __init__(self, blocking=False):
        self.clock = Counter()

    def synchronize(self):
        global _finished
        _check_context()
        with _lock:
            COUNTS["sync"][_caller()] += 1
            _finished |= self.clock


class Stream:
    def __init__(self, device=None):
        self.device, self.clock = device, Counter()

    def record_event(self, event=None):
        _check_context()
        event = event or Event()
        with _lock:
            event.clock = Counter(self.clock)
        return event

    def query(self):
        _check_context()
        return True

    def wait_event(self, event):
        _check_context()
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


_defaults = [Stream(index) for index in range(machines.MAX_DEVICES)]


def _index(device):
    """Return the index of a device that is given in any form that torch.cuda accepts."""
    index = device if isinstance(device, int) else torch.device(device or NAME).index or 0
    if index >= CARD.count:
        raise RuntimeError("CUDA error: invalid device ordinal")
    return index


def current_stream(device=None):
    chosen = getattr(_thread, "stream", None)
    return chosen if chosen and _index(chosen.device) == _index(device) else _defaults[_index(device)]


@contextmanager
def device(chosen):
    before = getattr(_thread, "device", 0)
    _thread.device = _index(chosen)
    try:
        yield
    finally:
        _thread.device = before


@contextmanager
def stream(chosen):
    if chosen:  # At the end, torch.cuda.stream restores the stream of the thread's current device.
        COUNTS["context"][str(getattr(_thread, "device", 0))] += 1
    before = getattr(_thread, "stream", None)
    _thread.stream = chosen or before
    try:
        yield
    finally:
        _thread.stream = before


# ------------------------------------------------------------------ memory

BLOCK_BYTES, SEGMENT_BYTES = 512, 2 << 20


@cache
def _entry(pid):
    return machines.Entry()


class Allocator:
    """A caching allocator without fragmentation. It keeps freed memory until `empty_cache` is called."""

    def __init__(self, index):
        self.index = index
        self.fraction = 1.0
        self.allocated = self.reserved = self.max_allocated = self.max_reserved = 0

    def allocate(self, size_bytes):
        with _lock:
            if self.allocated + size_bytes > self.reserved:
                self._grow(_round_up(self.allocated + size_bytes, SEGMENT_BYTES))
            self.allocated += size_bytes
            self.max_allocated = max(self.max_allocated, self.allocated)

    def _grow(self, reserved):
        self._reserve(self.reserved)
        fits = reserved - self.reserved <= machines.free_bytes(CARD, self.index)
        is_capped = self.fraction < 1.0 and reserved > self.fraction * CARD.total_memory
        if is_capped or not (fits or CARD.is_wsl):
            raise torch.OutOfMemoryError(f"{'HIP' if CARD.architecture else 'CUDA'} out of memory.")
        if not fits:
            COUNTS["spill"][_caller()] += 1
            _log_once("spilled")
        self._reserve(reserved)

    def _reserve(self, reserved):
        self.reserved = reserved
        self.max_reserved = max(self.max_reserved, reserved)
        _entry(os.getpid()).hold(self.index, machines.CONTEXT_BYTES + reserved)

    def free(self, size_bytes):
        with _lock:
            self.allocated -= size_bytes

    def empty_cache(self):
        with _lock:
            if self.reserved:
                self._reserve(_round_up(self.allocated, SEGMENT_BYTES))

    def reset_peaks(self):
        self.max_allocated = self.allocated
        self.max_reserved = self.reserved

    def mem_get_info(self):
        _check_context()
        with _lock:
            self._reserve(self.reserved)  # This call creates a context.
            own_free = CARD.total_memory - machines.CONTEXT_BYTES - self.reserved
            return max(0, own_free if CARD.is_wsl else machines.free_bytes(CARD, self.index)), CARD.total_memory

    def set_fraction(self, fraction):
        if not (isinstance(fraction, float) and 0 <= fraction <= 1):
            raise ValueError(f"Invalid fraction value: {fraction}")
        self.fraction = fraction


class PinnedMemory:
    allocated = 0

    def allocate(self, size_bytes):
        with _lock:
            if self.allocated + size_bytes > CARD.pinnable_bytes:
                raise RuntimeError("CUDA error: out of memory")
            self.allocated += size_bytes

    free = Allocator.free


class _Block:
    """Memory that is returned together with the storage that refers to it."""

    size_bytes = 0

    def __init__(self, allocator, size_bytes):
        self.allocator = allocator
        allocator.allocate(size_bytes)
        self.size_bytes = size_bytes

    def __del__(self):
        self.allocator.free(self.size_bytes)


ALLOCATORS = [Allocator(index) for index in range(machines.MAX_DEVICES)]
PINNED = PinnedMemory()


def _round_up(size_bytes, unit):
    return -(-size_bytes // unit) * unit


def _account(numbers, index):
    storage = numbers.untyped_storage()
    size_bytes = _round_up(storage.nbytes(), BLOCK_BYTES)
    if getattr(vars(storage).get("block"), "size_bytes", 0) != size_bytes:
        try:
            storage.block = _Block(ALLOCATORS[index], size_bytes)
        except torch.OutOfMemoryError as error:
            if getattr(_thread, "backward_errors", None) is None:
                raise
            _thread.backward_errors.append(str(error))


def _backward(tensor, backward, *args, **kwargs):
    """Run out of memory only after a backward pass, during which an exception of a Python device aborts torch."""
    errors = _thread.backward_errors = []
    try:
        with torch.autograd.set_multithreading_enabled(False):
            backward(tensor, *args, **kwargs)
    finally:
        _thread.backward_errors = None
    if errors:
        raise torch.OutOfMemoryError(errors[0])


def leave_free(size_bytes: int) -> None:
    """Let the desktop take or release memory, so that the given amount of the first card is free."""
    torch.twin.empty_cache()
    torch.twin.mem_get_info()
    CARD.desktop_bytes += machines.free_bytes(CARD, 0) - size_bytes


def _pin(tensor):
    tensor.untyped_storage().pinned = _Block(PINNED, 1 << (tensor.nbytes - 1).bit_length())
    return tensor


def is_pinned(tensor):
    return "pinned" in vars(tensor.untyped_storage())


# ------------------------------------------------------------------ tensors


class TwinTensor(torch.Tensor):
    """A tensor on the device, backed by the CPU tensor `numbers`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, numbers, index):
        _account(numbers, index)
        layout = {"strides": numbers.stride(), "storage_offset": numbers.storage_offset(), "dtype": numbers.dtype}
        self = torch.Tensor._make_wrapper_subclass(cls, numbers.shape, device=f"{NAME}:{index}", **layout)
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

    def record_stream(self, stream):
        """Do nothing, because the memory of a freed tensor is never reused."""

    def data_ptr(self):
        return self.numbers.data_ptr()


def _map(function, tree, kind=object):
    """Apply a function to the leaves of one type. This is several times faster than torch's pytree."""
    if type(tree) in (list, tuple):
        return type(tree)([_map(function, each, kind) for each in tree])
    if type(tree) is dict:
        return {key: _map(function, each, kind) for key, each in tree.items()}
    return function(tree) if isinstance(tree, kind) else tree


def _tensors(tree):
    found = []
    _map(found.append, tree, torch.Tensor)
    return found


def _to_host(value):
    if isinstance(value, torch.Generator):
        raise RuntimeError(f"Expected a '{NAME}' device type for generator but found 'cpu'")
    if isinstance(value, torch.device) and value.type == NAME:
        return torch.device("cpu" if CARD.has_values else "meta")
    return value.numbers if isinstance(value, TwinTensor) else value


def _run(op, *args, **kwargs):
    """Validate an operation as CUDA would, count it, and run it on the CPU."""
    kind, schema = op.overloadpacket, op._schema.arguments
    _check_context()
    CARD.before_op(kind.__name__)
    if kind in (aten.mm, aten.bmm, aten.addmm):
        _log_once("computed")
    named = dict(zip((each.name for each in schema), args, strict=False)) | kwargs
    written = _tensors([named.get(each.name) for each in schema if each.alias_info and each.alias_info.is_write])
    given, written = _tensors(named), {id(each) for each in written}
    on_host = [each for each in given if not isinstance(each, TwinTensor)]
    leaves = kwargs.get("device") is not None and kwargs["device"].type != NAME
    cards = [each.device.index for each in given if isinstance(each, TwinTensor)]
    index = _index(kwargs["device"]) if kwargs.get("device") is not None and not leaves else next(iter(cards), 0)
    if len(set(cards)) > 1 and kind is not aten.copy_:
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {NAME}:0 and {NAME}:1 in {op}")
    waits = kind in _WAITING
    if (kind is aten.copy_ and on_host) or (kind is aten._to_copy and leaves):
        COUNTS["down" if isinstance(given[-1], TwinTensor) else "up"][_caller()] += given[-1].nbytes
        is_to_pageable = kind is aten.copy_ and args[0].is_cpu and not is_pinned(args[0])
        waits = is_to_pageable or not named.get("non_blocking")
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
    result = _compute(op, *_map(_to_host, args), **_map(_to_host, kwargs))
    same = {id(_to_host(each)): each for each in given if id(each) in written}

    def back(value):
        if not isinstance(value, torch.Tensor) or leaves:
            return value
        if id(value) not in same:
            return TwinTensor(value, index)
        if same[id(value)].shape != value.shape:  # such as squeeze_
            same[id(value)].data = TwinTensor(value, index)
        return same[id(value)]

    result = _map(back, result)
    if not is_view and "empty" not in op.name():
        with _lock:
            made = _tensors(result)
            used = [each for each in given + made if isinstance(each, TwinTensor)]
            current_stream(index).launch(used, written | set(map(id, made)))
        _entry(os.getpid()).work(index)
    if waits:
        current_stream(index).synchronize()
    return result


def _compute(op, *args, **kwargs):
    """Run an operation on the CPU."""
    if not CARD.has_values:
        return _compute_shapes(op, *args, **kwargs)
    if op in _PRODUCTS and {each.dtype for each in args} in ({torch.float16}, {torch.bfloat16}):
        # Tensor cores accumulate in float32, which is also much faster on a CPU.
        return op(*(each.float() for each in args), **kwargs).to(args[0].dtype)
    return op(*args, **kwargs)


_layouts = {}


def _compute_shapes(op, *args, **kwargs):
    """Run an operation on meta tensors, whose slow kernels are cached. Whatever reaches the host is arbitrary."""
    if op is aten._local_scalar_dense.default:
        return 1
    if op is aten._to_copy.default and kwargs.get("device") == torch.device("cpu"):
        return torch.ones(args[0].shape, dtype=kwargs.get("dtype") or args[0].dtype)
    if op.overloadpacket.__name__.endswith("_") and torch.Tag.inplace_view not in op.tags:
        return args[0] if op._schema.returns else None
    if op.is_view or op._schema.is_mutable or op is aten._unsafe_view.default:
        return op(*args, **kwargs)

    def layout(tensor):
        return SimpleNamespace(size=tensor.shape, stride=tensor.stride(), dtype=tensor.dtype)

    if (key := (op, repr(_map(layout, (args, kwargs), torch.Tensor)))) not in _layouts:
        _layouts[key] = _map(layout, op(*args, **kwargs), torch.Tensor)
    return _map(lambda each: torch.empty_strided(**vars(each), device="meta"), _layouts[key], SimpleNamespace)


def _attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, **options):
    """Like NVIDIA's fused kernels, do not store the attention matrix. The AMD card has no such kernel."""
    if CARD.architecture or attn_mask is not None or dropout_p or query.shape != key.shape:
        return aten.scaled_dot_product_attention(query, key, value, attn_mask, dropout_p, is_causal, **options)
    fused = aten._scaled_dot_product_flash_attention_for_cpu
    return fused(query, key, value, 0.0, is_causal, scale=options.get("scale"))[0]


def _autocast(op, dtype, *args, **kwargs):
    def cast(value):
        eligible = isinstance(value, TwinTensor) and value.is_floating_point()
        return value.to(dtype or torch.get_autocast_dtype(NAME)) if eligible else value

    op = _attention if op is aten.scaled_dot_product_attention.default else op
    with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)):
        return op(*_map(cast, args), **_map(cast, kwargs))


# ------------------------------------------------------------------ installation


class _Module(backend_registration._DummyBackendModule):
    """torch.twin: the required subset of torch.cuda."""

    Stream, Event, OutOfMemoryError = Stream, Event, torch.OutOfMemoryError
    stream, current_stream = staticmethod(stream), staticmethod(current_stream)
    device = staticmethod(device)
    get_amp_supported_dtype = staticmethod(lambda: [torch.float16, torch.bfloat16])
    get_device_capability = staticmethod(lambda device=None: CARD.capability)
    get_device_name = staticmethod(lambda device=None: CARD.name)
    device_count = staticmethod(lambda: CARD.count)
    is_available = staticmethod(lambda: _start_driver(os.getpid())[0])
    mem_get_info = staticmethod(lambda device=None: _allocator(device).mem_get_info())
    memory_allocated = staticmethod(lambda device=None: _allocator(device).allocated)
    memory_reserved = staticmethod(lambda device=None: _allocator(device).reserved)
    max_memory_allocated = staticmethod(lambda device=None: _allocator(device).max_allocated)
    max_memory_reserved = staticmethod(lambda device=None: _allocator(device).max_reserved)
    reset_peak_memory_stats = staticmethod(lambda device=None: _allocator(device).reset_peaks())

    @property
    def version(self):
        """Stands for torch.version."""
        return SimpleNamespace(cuda=None, hip="7.1.0") if CARD.architecture else SimpleNamespace(cuda="13.0", hip=None)

    def get_device_properties(self, device=None):
        return SimpleNamespace(
            name=CARD.name,
            total_memory=CARD.total_memory,
            uuid=machines.card_uuid(_index(device)),
            gcnArchName=CARD.architecture or CARD.name,
        )

    def set_per_process_memory_fraction(self, fraction, device=None):
        if device is not None and not isinstance(device, int) and torch.device(device).index is None:
            raise ValueError(f"Expected a torch.device with a specified index or an integer, but got: {device}")
        _allocator(device).set_fraction(fraction)

    def empty_cache(self):
        for allocator in ALLOCATORS:
            allocator.empty_cache()


def _allocator(device):
    return ALLOCATORS[_index(device)]


def _op(name):
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def install() -> None:
    """Register the device, once per process."""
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
    torch.Tensor.backward = partialmethod(_backward, torch.Tensor.backward)
    torch.Tensor.pin_memory = lambda self: _pin(self.clone())
    empty = torch.empty
    _device._device_constructors()  # caches the functions to which `with torch.device(...)` applies

    def empty_or_pinned(*args, pin_memory=False, **kwargs):
        return _pin(empty(*args, **kwargs)) if pin_memory else empty(*args, **kwargs)

    torch.empty = empty_or_pinned
