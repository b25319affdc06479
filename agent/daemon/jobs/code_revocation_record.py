"""Keeps the operator's revocations of code in the site's sealed note."""

from typing import Annotated

from agent.daemon.core.startup_state_loading import read_decided_code
from agent.daemon.core.witness_records import RecordContributor
from agent.daemon.jobs.code_approval import AdminCode
from agent.drivers.database.store import Store
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.logic.site.code_permission import REFUSED_KEY
from agent.logic.site.jobs import JOBS_MAX
from agent.logic.site.site_events_and_effects import RevocationsRestored
from agent.wire.membership_records import Identifier
from agent.wire.messagepack_codec import AtMost, pack, unpack


class _Revocation(Struct):
    digest: Identifier
    revoked_at: float


class _Revocations(Struct):
    latest: Annotated[tuple[_Revocation, ...], AtMost(JOBS_MAX)]


def code_part(code: AdminCode, store: Store) -> RecordContributor:
    """A note never approves code, and does not undo an approval that came after its revocation."""
    permission = code.driver.site.code_permission

    async def read() -> bytes:
        times = await read_decided_code(store, REFUSED_KEY)
        latest = sorted(times, key=lambda digest: (times[digest], digest))[-JOBS_MAX:]
        return pack(_Revocations(tuple(_Revocation(digest, times[digest]) for digest in latest))) if latest else b""

    async def merge(part: bytes) -> None:
        stored = await read_decided_code(store, REFUSED_KEY)
        for revocation in unpack(_Revocations, part).latest:
            digest = Digest(revocation.digest)
            if max(stored.get(digest, 0), permission.approved.get(digest, 0)) < revocation.revoked_at:
                await code.store_decision(digest.hex(), is_approved=False)

    async def conclude(_: bool) -> None:  # noqa: FBT001 - the signature of ``RecordContributor.conclude``
        code.driver.feed(RevocationsRestored())

    return RecordContributor("code", read, merge, conclude)
