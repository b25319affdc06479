"""The event that tells a reader of a stream that the site no longer has all that it has asked for."""

from typing import Any, Final

GAP: Final = "gap"


def make_gap(site: str, stream: str, after: int, until: int) -> dict[str, Any]:
    """Return the event for losses between two ids."""
    return {"site": site, "stream": stream, "event": GAP, "after": after, "until": until}


def describe_gap(gap: dict[str, Any]) -> str:
    """Say which events are missing."""
    return f"the site no longer has all events after {gap['after']}; it has those after {gap['until']}"
