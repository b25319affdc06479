"""Lets features put pure machines into the site's machine. The daemon and the simulator pass the same ones."""

from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")


def choose_machine(base: type[T], machines: Iterable[type]) -> type[T]:
    """Return the subclass of ``base`` among ``machines``. Without one, the site runs ``base`` itself."""
    found = [machine for machine in machines if issubclass(machine, base)]
    assert len(found) <= 1, f"several features replace {base.__name__}"
    return found[0] if found else base
