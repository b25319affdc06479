"""An empty substitute for the package ``sgl_kernel``, with which the ordinary wheel of SGLang computes on a CPU.

SGLang imports that package in any case, but has PyTorch code for CPUs without AMX.
"""

import sys
from importlib.machinery import ModuleSpec

import torch


class Missing(str):
    __slots__ = ()

    def __getattr__(self, name):
        return __getattr__(name)

    def __call__(self, *_, **__):
        raise NotImplementedError(f"{self} of sgl_kernel has no substitute")


def __getattr__(name):
    if name.startswith("__"):
        raise AttributeError(name)
    return Missing(name)


class Submodules:
    def find_spec(self, name, *_):
        return ModuleSpec(name, self, is_package=True) if name.startswith("sgl_kernel.") else None

    def create_module(self, _spec):
        return None

    def exec_module(self, module):
        module.__getattr__ = __getattr__


def pin_no_memory():
    """Its layers for adapters pin memory also on a CPU, which needs NVIDIA's driver."""

    def without_pinning(make):
        def make_unpinned(*given, **options):
            options.pop("pin_memory", None)
            return make(*given, **options)

        return make_unpinned

    torch.Tensor.pin_memory = lambda tensor: tensor
    for name in ("tensor", "zeros"):
        setattr(torch, name, without_pinning(getattr(torch, name)))


__path__ = []
sys.meta_path.append(Submodules())
pin_no_memory()
