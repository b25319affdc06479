"""Dataclasses that are made for every inference request."""

from dataclasses import dataclass
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def read_only(kind: type[T]) -> type[T]:
    """Make a dataclass that is frozen for the type checker only.

    A frozen dataclass sets each field by a function call, and so takes four times as long to make.
    """
    return dataclass(slots=True, unsafe_hash=True)(kind)
