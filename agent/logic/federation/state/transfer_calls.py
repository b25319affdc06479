"""Calls that make another site fetch blobs, and that are waited for as long as those blobs arrive there.

``Keep`` and ``SumRange`` are answered when the work is done, which over a slow link takes longer than any call may.
So a call that has timed out is repeated as a *probe*. A site at which the blobs are arriving says so at once, and is
called again. Any other site, also one of a release before 0.6, takes a probe as an ordinary call.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.federation.state.effect_queue import Outbox, Then
from agent.wire.mesh_calls import Declined, Keep, Reply

KEEP_TIMEOUT_S: Final = 20.0
"""Time-out of a ``Keep`` call. A member that needs longer goes on fetching, and the next call waits for that fetch."""
TICK_S: Final = 1.0
"""A call that ends at least this long before its time-out has failed, not timed out."""

STILL_ARRIVING: Final = Declined("the files are still arriving", is_arriving=True)
"""The answer to a probe."""


def says_arriving(reply: Reply | None) -> bool:
    """Whether the called site is receiving the blobs, and should be called again."""
    return isinstance(reply, Declined) and reply.is_arriving


def ask_to_keep(
    outbox: Outbox,
    site: SiteId,
    keep: Keep,
    now: float,
    then: Then,
    is_wanted: Callable[[], bool],
    on_arriving: Callable[[float], None],
) -> None:
    """Call ``site`` until it has the blobs, declines or is silent, but only while ``is_wanted()``.

    ``then`` takes its last reply. ``on_arriving(now)`` is called whenever the blobs are found to be arriving there.
    """

    def answered(reply: Reply | None, at: float) -> None:
        needs_probe = reply is None and at - now >= KEEP_TIMEOUT_S - TICK_S and not keep.is_probe
        if not (is_wanted() and (needs_probe or says_arriving(reply))):
            then(reply, at)
            return
        if not needs_probe:
            on_arriving(at)
        ask_to_keep(outbox, site, replace(keep, is_probe=needs_probe), at, then, is_wanted, on_arriving)

    outbox.ask(site, keep, KEEP_TIMEOUT_S, answered)
