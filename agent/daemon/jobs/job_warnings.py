"""The warnings about a job's data and GPUs, as its last committed round names them."""

import asyncio
from collections.abc import Callable

from agent.daemon.api.json_bodies import Json
from agent.drivers.blobs.blob_store import BlobStore
from agent.federation.job_state_machine import JobMachine
from agent.federation.state.job_register_transitions import Contributions
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.wire.data_report import SiteWarning
from agent.wire.messagepack_codec import unpack


async def job_warnings(machine: JobMachine, blobs: BlobStore, name: Callable[[SiteId], str]) -> list[Json]:
    """A row for each warning about a site or region."""
    return [
        {"site": one.site.hex(), "name": f"region {one.region}" if one.region else name(one.site), "text": one.text}
        for one in await _warnings(machine, blobs)
    ]


async def _warnings(machine: JobMachine, blobs: BlobStore) -> tuple[SiteWarning, ...]:
    rounds = machine.history.rounds
    if not rounds:
        return ()
    try:  # from the disk, because a job that is over keeps only summaries in memory
        path = await blobs.verified_path(rounds[max(rounds)].contributions)
        check = unpack(Contributions, await asyncio.to_thread(path.read_bytes)).data
    except (AtollError, OSError):
        return ()
    return () if check is None else check.warnings
