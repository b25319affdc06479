"""Runs the process that reads a data set for its statistics (``agent.features.privacy.workers.dataset_sums``)."""

from agent.drivers.datasets.reader_process import run_reader
from agent.features.privacy.logic.data_statistics.worker_messages import FROM_SUMS, SumsFailed, SumsRequest
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.messagepack_codec import pack
from agent.wire.statistics_messages import DataSums

SUMS_BYTES_MAX = MESH_BODY_BYTES_MAX - 8192
"""Largest size of the sums, which stay in the agent's memory until the other sites have read their data."""


async def read_sums(request: SumsRequest) -> DataSums | SumsFailed:
    """Return the sums, or why there are none. Cancelling this ends the process."""
    done = await run_reader("agent.features.privacy.workers.dataset_sums", pack(request))
    if done.failure:  # other sites get only the second text, because what the process wrote may show data
        return SumsFailed(f"it cannot read its data: {done.reason}", f"it cannot read its data: {done.failure}")
    if len(done.output) > SUMS_BYTES_MAX:
        what = "its sums do not fit into a message; ask for fewer columns"
        return SumsFailed(what, what)
    found: DataSums | SumsFailed = FROM_SUMS.unpack(done.output, SUMS_BYTES_MAX)
    return found
