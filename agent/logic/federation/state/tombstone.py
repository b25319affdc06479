"""Tombstones: at most 64 bytes that replace the register, rounds and updates of a job that is over.

Rule: a job gets a tombstone only when its end is decided. No other value follows one in which the job has ended, so
a site that has read it may forget what its acceptor has promised and accepted: it never votes in that register
again, and answers every call about the job with how it ended. A site that was away learns that from any member of
the committee. No majority can make a new promise or vote, as each member has either the ended value or the
tombstone. Job ids are never reused and tombstones never removed, because a register that is created anew could
revive old values.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Final

import msgpack

from agent.foundation.database_write_requests import Delete, Put, Scalar, Write
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES, Digest, JobId, SiteId
from agent.logic.federation.state.job_register_transitions import ENDED, JobValue
from agent.wire.mesh_calls import End, JobTombstone

TABLE: Final = "tombstones"
KEY_BYTES: Final = 16
"""128 bits of the id's hash: no two of 10,000 jobs share them by accident."""
BYTES_MAX: Final = 64
ENDS: Final[tuple[End, ...]] = ("finished", "failed", "cancelled")


class Tombstone(Struct):
    """How a job ended."""

    end: End
    round: int
    """Rounds that were committed."""
    result: Digest | None
    """The exported model if the job made one, else the last parameters; None: it made neither."""
    model_bytes: int
    """Size of the exported model; 0 if ``result`` is not one."""

    def reply(self, job: str) -> JobTombstone:
        """The reply to calls about the job."""
        return JobTombstone(job, self.end, self.round, self.result, self.model_bytes)

    def row(self, job: JobId) -> Mapping[str, Scalar]:
        """The database row; key and content together have at most ``BYTES_MAX`` bytes."""
        content = msgpack.packb([ENDS.index(self.end), self.round, self.result, self.model_bytes], use_bin_type=True)
        return {"job": key_of(job), "content": content}


def key_of(job: JobId) -> bytes:
    """The key of a job's tombstone in the database."""
    return sha256(job.encode()).digest()[:KEY_BYTES]


def of(value: JobValue | None, *, is_cancelled: bool) -> Tombstone:
    """The tombstone of a job whose register holds ``value``."""
    if value is None:
        return Tombstone("cancelled", 0, None, 0)
    has_ended = value.state in ENDED
    assert has_ended or is_cancelled, "a job that runs gets no tombstone"
    end: End = "cancelled"
    if has_ended:
        end = "finished" if value.state == "finished" else "failed"
    size = value.exported_bytes if value.exported is not None else 0
    return Tombstone(end, value.round, value.exported or value.parameters, size)


def ended(buried: JobTombstone, known: JobValue | None, job: JobId, me: SiteId, *, has_history: bool) -> JobValue:
    """The value of a job that finished or failed, as far as a tombstone tells.

    Args:
        buried: the reply of a site that has a tombstone; the job was not cancelled.
        known: the newest value that was read here.
        job: the job's id.
        me: named as the aggregator if no value was read here.
        has_history: all rounds are known here; else the value names none, as no site keeps them.
    """
    assert buried.end != "cancelled", "a cancelled job's state has not ended"
    base = known or JobValue(job, 1, me, 0, None, None, "failed", None, 0, "", ())
    is_model = buried.model_bytes > 0
    return replace(
        base,
        state=buried.end,
        round=buried.round,
        parameters=base.parameters if is_model else buried.result,
        exported=buried.result if is_model else None,
        exported_bytes=buried.model_bytes,
        contributions=base.contributions if has_history else None,
        carried=None,
        sum=None,
    )


def read(row: Mapping[str, Scalar]) -> tuple[bytes, Tombstone]:
    """Read a row of table ``tombstones``: its key and the tombstone.

    Raises:
        Malformed: the row is damaged.
    """
    key, content = row["job"], row["content"]
    try:
        end, round_, result, model_bytes = msgpack.unpackb(content)
        found = Tombstone(
            ENDS[int(end)], int(round_), None if result is None else Digest(bytes(result)), int(model_bytes)
        )
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise Malformed("a tombstone does not decode", why=type(error).__name__) from None
    if not isinstance(key, bytes) or (found.result and len(found.result) != ID_BYTES):
        raise Malformed("a tombstone has another shape")
    return key, found


def writes(job: JobId, stone: Tombstone, rounds: int) -> tuple[Write, ...]:
    """Writes that replace all rows of a job by its tombstone, in one transaction.

    ``rounds``: the last round that may have a row.
    """
    return (Put(TABLE, stone.row(job)), *emptied(job, rounds))


def emptied(job: JobId, rounds: int) -> tuple[Write, ...]:
    """Writes that remove all rows of a job; a region's job gets no tombstone of its own."""
    numbers = range(1, rounds + 2)
    return (
        Delete("register", (job,)),
        Delete("jobs", (job,)),
        *(Delete("rounds", (job, number)) for number in numbers),
        *(Delete("updates", (job, number)) for number in numbers),
    )
