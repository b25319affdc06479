"""Finds the name that a user has written in another letter case."""

from collections.abc import Iterable


def find_other_case(name: str, known: Iterable[str]) -> str | None:
    """Return a known name that differs from ``name`` only in letter case; None if ``name`` itself is known."""
    size, lowered = len(name), name.lower()
    alike = [other for other in known if len(other) == size and other.lower() == lowered]
    return min(alike) if alike and name not in alike else None


def suggest_other_case(name: str, known: Iterable[str]) -> str:
    """Return an error's advice that gives such a name; empty if there is none."""
    other = find_other_case(name, known)
    return "" if other is None else f"names are case-sensitive: did you mean {other!r}?"
