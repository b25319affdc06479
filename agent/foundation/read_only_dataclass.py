"""Dataclasses that are made for every inference request."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cache
from operator import attrgetter
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def read_only(kind: type[T]) -> type[T]:
    """Make a dataclass that is frozen for the type checker only.

    A frozen dataclass sets each field by a function call, and so takes four times as long to make.
    """
    return dataclass(slots=True, unsafe_hash=True)(kind)


def copy_with(original: T, /, **changes: object) -> T:
    """As ``dataclasses.replace``, but several times faster.

    The class must have slots and several fields. It may be ``read_only``, but not frozen.
    """
    kind: Any = type(original)
    copy: T = kind(*_field_reader(kind)(original))
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy


@cache
def _field_reader(kind: Any) -> Callable[[Any], tuple[Any, ...]]:
    return attrgetter(*(field.name for field in fields(kind)))
