"""Undoes what a job's code remembers of a row, so that the next row meets the code as the first one did.

The state is all that can be reached from the job's modules and from some objects, such as the model: variables,
attributes, closures, containers, caches, tensors and arrays. It ends at the modules and classes of libraries, at the
inner state of objects that are written in C, and at files. A trainer may not fork, which would cover more.
"""

import gc
import random
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache, lru_cache, partial
from io import IOBase
from itertools import chain
from logging import Logger
from operator import is_
from os.path import dirname
from types import CellType, CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from agent.workers.bundles.bundle_module import MODULE

_CONSTANTS = frozenset({str, bytes, int, float, complex, bool, type(None), CodeType})
_CACHE = type(cache(len))
_UNSET = object()


class SavedState:
    """The state at one moment.

    Generators of random numbers are seeded from the system instead. With a known seed, a row that draws a number would
    decide which numbers the later rows get.
    """

    def __init__(self, *roots: object) -> None:
        """Save the job's modules, and ``roots``."""
        self._modules = _own_modules(len(sys.modules), sys.modules.get(MODULE))
        self._views: list[Collection[object]] = []
        """Live views of all containers, which are compared at once because few rows change any."""
        self._refills: list[Callable[[], object]] = []
        self._resets: list[Callable[[], object]] = []
        self.has_iterator = False
        """Whether it has an iterator or a generator, which cannot be turned back."""
        seen: dict[int, object] = {}
        waiting = [*roots, *map(vars, self._modules.values())]
        while waiting:
            if type(one := waiting.pop()) not in _CONSTANTS and id(one) not in seen:
                seen[id(one)] = one
                waiting += self._save(one)
        self._note_contents()
        random.seed()
        np.random.seed()  # noqa: NPY002 - for code and libraries that use the global generator
        torch.default_generator.seed()

    def restore(self) -> None:
        """Return to that moment."""
        if [*map(len, self._views)] != self._sizes or not all(
            map(is_, chain.from_iterable(self._views), self._contents)
        ):
            for refill in self._refills:
                refill()
            self._note_contents()  # a set may have another order
        for reset in self._resets:
            reset()
        now = _own_modules(len(sys.modules), sys.modules.get(MODULE))
        for name in now.keys() - self._modules.keys() if now is not self._modules else ():
            sys.modules.pop(name, None)

    def _note_contents(self) -> None:
        self._sizes = [*map(len, self._views)]
        self._contents = [*chain.from_iterable(self._views)]

    def _save(self, one: Any) -> list[object]:  # noqa: PLR0911 - one for each kind of object
        """Save an object, and return the objects that it holds."""
        kind = type(one)
        if issubclass(kind, ModuleType | Logger | IOBase) or one is vars(sys.modules["builtins"]):
            return []
        if issubclass(kind, type):
            return self._save_class(one) if one.__module__ in self._modules else []
        if str(kind.__module__).startswith("agent."):  # it may hold all rows
            return []
        held: list[object] = [kind]
        with suppress(AttributeError):
            held.append(object.__getattribute__(one, "__dict__"))
        if kind is FunctionType:
            is_own = one.__globals__.get("__name__") in self._modules
            names = one.__globals__ if is_own else None
            return [*held, names, one.__closure__, one.__defaults__, one.__kwdefaults__]
        if kind is _CACHE:
            return held + self._save_cache(one)
        if isinstance(one, Tensor | np.ndarray):
            self._save_numbers(one)
            return held
        self.has_iterator |= isinstance(one, Iterator)
        if isinstance(one, Iterator) or _reseed(one):
            return []
        self._save_contents(one)
        return held + gc.get_referents(one)

    def _save_class(self, kind: type) -> list[object]:
        names, saved = vars(kind), dict(vars(kind))

        def refill() -> None:
            for name in names.keys() - saved.keys():
                type.__delattr__(kind, name)
            for name, original in saved.items():
                if names.get(name, _UNSET) is not original:
                    type.__setattr__(kind, name, original)

        self._views += names.keys(), names.values()
        self._refills.append(refill)
        return [*saved.values(), *kind.__bases__]

    def _save_cache(self, function: Any) -> list[object]:
        """Keep a function's cached results, such as a tokenizer; the cache is cleared only if it gets a new result."""
        misses = function.cache_info().misses

        def reset() -> None:
            nonlocal misses
            if function.cache_info().misses != misses:
                function.cache_clear()
                misses = 0

        self._resets.append(reset)
        # Its own dict must stay in step with a list that only it can reach.
        parts = gc.get_referents(function)
        return [*chain.from_iterable(part.values() if type(part) is dict else [part] for part in parts)]

    def _save_numbers(self, one: Any) -> None:
        if isinstance(one, np.ndarray):
            if one.flags.writeable:
                self._resets.append(partial(np.copyto, one, one.copy()))
        elif one.layout == torch.strided and not one.is_meta:
            self._resets.append(partial(_reset_tensor, one, one.detach().clone()))
            if isinstance(one, torch.nn.Parameter):
                self._resets.append(partial(one.requires_grad_, one.requires_grad))

    def _save_contents(self, one: Any) -> None:
        if isinstance(one, dict):
            base: Any = OrderedDict if isinstance(one, OrderedDict) else dict
            self._views += base.keys(one), base.values(one)
            self._refills.append(partial(_refill_dict, base, one, [*base.items(one)]))
        elif isinstance(one, list | set | deque | bytearray):
            self._views.append(one)
            self._refills.append(partial(_refill, one, [*one]))
        slots: list[Any] = [vars(CellType)["cell_contents"]] if type(one) is CellType else []
        for kind in type(one).__mro__:
            if vars(kind).get("__slots__"):
                slots += (at for at in vars(kind).values() if type(at) is MemberDescriptorType)
        self._resets += (partial(_reset_slot, at, one, _slot_value(at, one)) for at in slots)


@lru_cache(1)
def _own_modules(_count: int, main: ModuleType | None) -> dict[str, ModuleType]:
    """Return the modules of the job's files.

    ``_count`` is the number of all modules, so that they are searched again after an import.
    """
    if main is None:
        return {}
    folder = f"{dirname(str(main.__file__))}/"  # noqa: PTH120 - compared as text
    return {
        name: module
        for name, module in [*sys.modules.items()]
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(folder)
    }


def _reseed(one: object) -> bool:
    """Seed a generator of random numbers from the system; False for any other object."""
    if isinstance(one, np.random.Generator):
        one.bit_generator.state = type(one.bit_generator)().state
    elif isinstance(one, random.Random | np.random.RandomState | torch.Generator):
        one.seed()
    else:
        return False
    return True


def _reset_tensor(tensor: Tensor, saved: Tensor) -> None:
    now = tensor.data
    if (now.shape, now.dtype, now.device) != (saved.shape, saved.dtype, saved.device):
        tensor.data = saved.clone()
    elif not torch.equal(now, saved):
        try:
            now.copy_(saved)
        except RuntimeError:  # its elements share memory
            tensor.data = saved.clone()


def _refill_dict(base: Any, one: dict[Any, Any], items: list[tuple[Any, Any]]) -> None:
    base.clear(one)
    for key, value in items:
        base.__setitem__(one, key, value)


def _refill(one: Any, items: list[Any]) -> None:
    one.clear()
    (one.update if isinstance(one, set) else one.extend)(items)


def _slot_value(slot: Any, one: object) -> object:
    try:
        return slot.__get__(one)
    except (AttributeError, ValueError):
        return _UNSET


def _reset_slot(slot: Any, one: object, saved: object) -> None:
    if _slot_value(slot, one) is saved:
        return
    if saved is _UNSET:
        slot.__delete__(one)
    else:
        slot.__set__(one, saved)
