"""Recognizes the values of a library without importing it."""

import sys


def is_a(value: object, module: str, name: str) -> bool:
    """Whether the value is of this class, which it can only be if the module is loaded."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
