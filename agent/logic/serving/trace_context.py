"""Propagates the caller's trace: W3C Trace Context.

A valid ``traceparent`` is forwarded to the site that answers, with the same trace id and a new span id for each hop;
``tracestate`` is forwarded unchanged. Invalid headers are ignored. A trace is started only where spans are exported
(``agent.gateway.core.request_spans``): a request without one has the request id, which is forwarded and logged in the
same places.

``tracestate`` may contain anything, so it is sent only to sites that may see the request by its residency
label, and is never logged.

Source: W3C Recommendation Trace Context (Level 1), sections 3.2 and 3.3; the random flag of Level 2.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Protocol

from agent.foundation.frozen_struct import Struct

PARENT: Final = "traceparent"
STATE: Final = "tracestate"
SPAN_BYTES: Final = 8
STATE_CHARS_MAX: Final = 512
"""Length that every implementation must support (section 3.3.1.5); a longer one is dropped whole."""
MEMBERS_MAX: Final = 32
"""Entries of a ``tracestate`` (section 3.3.1.1)."""

_FLAGS_KNOWN = 0b11
"""Sampled and random; other flags must not be forwarded (section 3.2.2.5)."""
_PARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")
_MEMBER = re.compile(
    r"(?:[a-z][a-z0-9_\-*/]{0,255}|[a-z0-9][a-z0-9_\-*/]{0,240}@[a-z][a-z0-9_\-*/]{0,13})"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{0,255}[\x21-\x2b\x2d-\x3c\x3e-\x7e]"
)


class Headers(Protocol):
    """Headers of a request, or metadata of a call."""

    def getall(self, key: str, default: Sequence[str], /) -> Sequence[str]:
        """Return all values of a header."""
        ...


class Trace(Struct):
    """Position of a request in its caller's trace."""

    id: str
    """Trace id: 32 hexadecimal digits."""
    span: str
    """Span id: 16 hexadecimal digits."""
    flags: int
    state: str
    """``tracestate``; empty if missing or invalid."""
    parent: str = ""
    """Id of the span above; empty if unknown."""

    def passed_on(self, span: bytes) -> "Trace":
        """Return the trace of a span below this one; ``span`` is random, ``SPAN_BYTES`` long, not all zero."""
        return replace(self, span=span.hex(), parent=self.span)

    def headers(self) -> dict[str, str]:
        """Return the HTTP headers."""
        found = {PARENT: f"00-{self.id}-{self.span}-{self.flags:02x}"}
        if self.state:
            found[STATE] = self.state
        return found


def read_trace(headers: Headers) -> Trace | None:
    """Parse the trace headers of a request; None if missing or invalid."""
    parents = headers.getall(PARENT, ())
    match = _PARENT.fullmatch(parents[0].strip(" \t")) if len(parents) == 1 else None
    if match is None:
        return None
    version, trace, span, flags, more = match.groups()
    is_known_form = version != "ff" and (version != "00" or more is None)
    if not is_known_form or int(trace, 16) == 0 or int(span, 16) == 0:
        return None
    return Trace(trace, span, int(flags, 16) & _FLAGS_KNOWN, _state(headers.getall(STATE, ())))


def _state(given: Sequence[str]) -> str:
    """Join several headers into one list (section 3.3.1); empty if invalid."""
    members = [part for header in given for text in header.split(",") if (part := text.strip(" \t"))]
    keys = {member.partition("=")[0] for member in members}
    state = ",".join(members)
    is_valid = (
        len(state) <= STATE_CHARS_MAX
        and len(members) <= MEMBERS_MAX
        and len(keys) == len(members)
        and all(map(_MEMBER.fullmatch, members))
    )
    return state if is_valid else ""
