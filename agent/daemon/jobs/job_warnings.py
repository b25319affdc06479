"""The warnings about a job's data and GPUs, as its last committed round names them."""

import asyncio
from collections.abc import Callable

from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.job_register_transitions import Contributions
from agent.wire.answers.jobs import JobWarnings, SiteWarning
from agent.wire.data_report import DataCheck
from agent.wire.messagepack_codec import unpack


async def job_warnings(machine: JobMachine, blobs: BlobStore, name: Callable[[SiteId], str]) -> JobWarnings:
    """``warnings``, with a row for each about a site or region, and the names of the ``gpu_sites``."""
    check = await read_last_check(machine, blobs) or DataCheck(())
    warnings = [
        SiteWarning(
            site=warning.site.hex(),
            name=f"region {warning.region}" if warning.region else name(warning.site),
            text=warning.text,
        )
        for warning in check.warnings
    ]
    return JobWarnings(warnings=warnings, gpu_sites=sorted(map(name, check.gpu_sites)))


async def read_last_check(machine: JobMachine, blobs: BlobStore) -> DataCheck | None:
    """Return what the job's last round knew about the sites' data, if that is at this site."""
    rounds = machine.history.rounds
    if not rounds:
        return None
    try:  # from the disk, because a job that is over keeps only summaries in memory
        path = await blobs.verified_path(rounds[max(rounds)].contributions)
        return unpack(Contributions, await asyncio.to_thread(path.read_bytes)).data
    except (AtollError, OSError):
        return None
