"""Rows and small blobs that a full or read-only disk has refused so far.

Until they are written, memory is ahead of the disk. So no promise (a vote, an offer, an answer to
the operator) may be sent: it is refused, and its sender tries again.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeGuard

from agent.drivers.database.store_schema import TABLES
from agent.foundation.database_write_requests import Delete, Put, Scalar, Write
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.logic.federation.state.events import StoreBytes
from agent.logic.site.site_events_and_effects import Ask, Persist, Resolved, SendReply, SiteEffect
from agent.wire.mesh_calls import HaveReply, Push, SyncReply, SyncRequest

DiskWrite = Persist | StoreBytes
Promise = Ask | SendReply | Resolved


def is_promise(effect: SiteEffect) -> TypeGuard[Promise]:
    """Whether ``effect`` tells somebody something that must still hold after a crash.

    State sync and lists of held blobs only say what is known now.
    """
    match effect:
        case Ask():
            return not isinstance(effect.message, (SyncRequest, Push))
        case SendReply():
            return not isinstance(effect.reply, (SyncReply, HaveReply))
        case Resolved():
            return True
        case _:
            return False


class Flushed(Struct):
    """What was written."""

    blobs: tuple[Digest, ...]
    tokens: tuple[int, ...]
    """Tokens of the written ``Persist`` effects."""


class WriteBacklog:
    """Pending writes, only the last one for each row, so that their number is bounded by the site's state."""

    def __init__(self) -> None:
        """Start empty."""
        self._rows: dict[tuple[str, tuple[Scalar, ...]], Write] = {}
        self._blobs: dict[Digest, bytes] = {}
        self._tokens: list[int] = []

    def __bool__(self) -> bool:
        """Whether anything is pending."""
        return bool(self._rows or self._blobs or self._tokens)

    def __len__(self) -> int:
        """Number of pending rows and blobs."""
        return len(self._rows) + len(self._blobs)

    def add(self, effects: Sequence[SiteEffect]) -> None:
        """Add the writes of ``effects``."""
        for effect in effects:
            if isinstance(effect, StoreBytes):
                self._blobs[effect.digest] = effect.data
            elif isinstance(effect, Persist):
                for write in effect.writes:
                    row = (write.table, _key(write))
                    self._rows.pop(row, None)  # the order is that of the last writes
                    self._rows[row] = write
                if effect.token is not None:
                    self._tokens.append(effect.token)

    async def flush(
        self, store: Callable[[Digest, bytes], Awaitable[None]], commit: Callable[[Sequence[Write]], Awaitable[None]]
    ) -> Flushed:
        """Write everything, blobs before the rows that refer to them.

        Call it once at a time, and add nothing meanwhile.

        Raises:
            AtollError: the disk refuses; what is not written yet stays pending.
        """
        stored: list[Digest] = []
        for digest, data in self._blobs.items():
            await store(digest, data)
            stored.append(digest)
        if self._rows:
            await commit(list(self._rows.values()))
        flushed = Flushed(tuple(stored), tuple(self._tokens))
        self._rows, self._blobs, self._tokens = {}, {}, []
        return flushed


def _key(write: Write) -> tuple[Scalar, ...]:
    match write:
        case Put():
            return tuple(write.row[column] for column in TABLES[write.table].key)
        case Delete():
            return write.key
