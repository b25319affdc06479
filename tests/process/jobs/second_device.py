"""A stand-in for a GPU in PyTorch's CPU build. Import it first in a job's code; it changes the process for good.

All tensors stay in memory. Those on "cuda" have a mark, pass it on, and mix neither with others nor with numpy.
"""

import sys
from types import SimpleNamespace

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

PLAIN, GPU = torch._C.TensorBase, torch.device("cuda", 0)
modes = []


def storage(tensor):
    while torch._C._functorch.is_functorch_wrapped_tensor(tensor):
        tensor = torch._C._functorch.get_unwrapped(tensor)
    return tensor.untyped_storage() if type(tensor) in (torch.Tensor, torch.nn.Parameter) else None


def is_marked(tensor):
    return getattr(storage(tensor), "is_on_gpu", False)


def tensors_in(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor) and storage(leaf) is not None]


def caller():
    return sys._getframe(2).f_globals.get("__name__", "")


class KeptApart(TorchDispatchMode):
    has_trained = False

    def __torch_dispatch__(self, function, _types, args=(), kwargs=None):
        given, name = tensors_in((args, kwargs)), function.overloadpacket.__name__
        takes_cpu_indices = name in ("index", "index_put_") and is_marked(given[0])
        if takes_cpu_indices or name in ("copy_", "_has_compatible_shallow_copy_type"):
            given = given[:1]
        is_on_gpu = any(map(is_marked, given))
        if is_on_gpu and self._is_in_backward():  # which makes tensors on the device that PyTorch itself sees
            if not self.has_trained:
                sys.stdout.write("gradients on the second device\n")
            self.has_trained = True
        elif is_on_gpu and any(tensor.dim() and not is_marked(tensor) for tensor in given):
            raise RuntimeError(f"{name} has got tensors on cuda:0 and on the CPU")
        result = function(*args, **(kwargs or {}))
        for tensor in tensors_in(result) if is_on_gpu else ():
            storage(tensor).is_on_gpu = True
        return result

    @staticmethod
    def _is_in_backward():
        frame = sys._getframe(2)
        while frame.f_globals.get("__name__", "").startswith("torch"):
            if frame.f_code.co_name == "_engine_run_backward":
                return True
            frame = frame.f_back
        return False


class MadeOnDevice(TorchFunctionMode):
    def __torch_function__(self, function, _types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if str(kwargs.get("device")).startswith("cuda") and function is not torch._C._nn._parse_to:
            return to(function(*args, **kwargs | {"device": "cpu"}), GPU)
        return function(*args, **kwargs)


def to(tensor, *args, copy=False, **kwargs):
    if not modes and not any(isinstance(place, str | torch.device) and "cuda" in str(place) for place in args):
        return PLAIN.to(tensor, *args, copy=copy, **kwargs)
    device, dtype = torch._C._nn._parse_to(*args, **kwargs)[:2]
    wanted = device.type == "cuda" if device else is_marked(tensor)
    if args and isinstance(args[0], torch.Tensor):
        wanted = is_marked(args[0])
    if not wanted and not is_marked(tensor):
        return PLAIN.to(tensor, *args, copy=copy, **kwargs)
    if not modes:  # not earlier, because the exporter would trace them
        modes.extend((KeptApart().__enter__(), MadeOnDevice().__enter__()))
    moved = PLAIN.to(tensor, dtype or tensor.dtype, copy=copy or wanted != is_marked(tensor))
    storage(moved).is_on_gpu = wanted
    return moved


def numpy(tensor, *, force=False):
    if is_marked(tensor) and not force:
        raise TypeError("a tensor on cuda:0 cannot become an array")
    with torch._C.DisableTorchFunction():
        return PLAIN.numpy(tensor, force=force)


def device(tensor):
    if not modes:
        return PLAIN.device.__get__(tensor)
    with torch._C.DisableTorchFunction():
        return GPU if not caller().startswith("torch") and is_marked(tensor) else PLAIN.device.__get__(tensor)


def export(model, *args, plain=torch.onnx.export, **kwargs):
    assert not any(map(is_marked, model.parameters())), "the exporter's inputs are on the CPU"
    entered, modes[:] = modes[:], ()
    for mode in entered:
        mode.__exit__(None, None, None)
    try:
        return plain(model, *args, **kwargs)
    finally:
        modes.extend(mode.__enter__() for mode in entered)


if "to" not in vars(torch.Tensor):  # a trainer may import the job's code anew
    torch.Tensor.to, torch.Tensor.numpy, torch.Tensor.device = to, numpy, property(device)
    torch.onnx.export = export
    torch.Tensor.cpu = lambda tensor: to(tensor, "cpu")
    torch.cuda.current_device = lambda: GPU.index
    torch.cuda.get_device_properties = lambda _device: SimpleNamespace(total_memory=24 << 30)
    torch.cuda.is_available = lambda: caller().startswith(("agent.", "own_code"))  # libraries would call the driver
