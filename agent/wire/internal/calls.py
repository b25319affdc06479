"""Messages by which a site's own processes ask models through the gateway.

A connection to the gateway's private Unix socket is a process channel with one call at a time. The first call brings
shared memory with one slot, which holds each body and then its answer. Closing the connection cancels the call.
"""

from typing import Literal

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Jurisdictions


class Caller(Struct):
    """Who asks, and on which terms. The calls that a model's code makes for the request have the same terms."""

    application: str
    """The name under which it has a fair share, and which policies see."""
    priority: Literal["normal", "low"] = "normal"
    residency: Jurisdictions = ()
    """Where other sites may answer. Empty: the request never leaves this site."""
    source: str = ""
    """The source of the frame or the readings, if a stream asks."""
    moved: bool = False
    """Whether the frame shows motion."""
    new_track: bool = False
    """Whether a track began in the previous frame."""
    pins: tuple[str, ...] = ()
    """``NAME:VERSION`` for calls that name no version."""
    barred: tuple[str, ...] = ()
    """Models that must not get the request."""
    device: str = ""
    """The device that has sent the readings."""
    measured_at: float = 0.0
    """Unix time of the newest reading."""
    recorded_at: float = 0.0
    """Unix time of a frame from a watched folder, whose videos are read much faster than they play; else 0."""
    persons: tuple[tuple[str, str], ...] = ()
    """Each field of a reading that is a data set's ``person``, with its key. The model may not get that field."""

    def require_allowed(self, model: str) -> None:
        """Raise ``Refused`` if the model is barred."""
        if model in self.barred:
            raise Refused(f"model {model!r} may not get data with a residency", why="its upstream is public")

    def pinned(self, model: str) -> str:
        """Return ``model`` with its pinned version, if it has one and names none itself."""
        return next((pin for pin in self.pins if pin.partition(":")[0] == model), model)


class InternalCall(Struct):
    """A request whose body is in the slot."""

    route: Literal["metadata", "infer", "ask"]
    model: str
    """``NAME`` or ``NAME:VERSION``."""
    caller: Caller
    body_bytes: Counter = 0
    header_bytes: Counter = 0
    """For ``infer``: length of the body's JSON part."""
    content_type: str = ""
    """For ``ask``."""


class InternalReply(Struct):
    """A response whose body is in the slot."""

    status: int
    body_bytes: Counter
    json_bytes: Counter | None = None
    version: str = ""
    served_by: str = ""
    request_id: str = ""
    run_us: Counter = 0
    is_lost: bool = False
    """The worker has ended while it ran the request, so repeating the request may end another."""
