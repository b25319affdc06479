"""Comparisons for ``setting(stricter=...)``: whether the new value forbids something that the old one allows."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from agent.foundation.setting_declaration import IsStricter


def later_in(*order: str) -> IsStricter:
    """For a choice; ``order`` ends with the strictest value."""
    return lambda old, new: order.index(new) > order.index(old)


allows_less_code = later_in("signers", "approved", "none")


def is_lower(old: float, new: float) -> bool:
    """For an upper limit."""
    return new < old


def is_turned_off(old: bool, new: bool) -> bool:  # noqa: FBT001
    """For a permission."""
    return old and not new


def allows_fewer(old: Sequence[str], new: Sequence[str]) -> bool:
    """For a list of allowed names or patterns."""
    return any(name not in new and not any(fnmatchcase(name, pattern) for pattern in new) for name in old)


def fewer_places(old: Sequence[str], new: Sequence[str]) -> bool:
    """For a list of jurisdictions, in which none means anywhere."""
    return bool(new) and not (old and set(old) <= set(new))


def is_withdrawn(_: object, new: object) -> bool:
    """For a named table."""
    return new is None
