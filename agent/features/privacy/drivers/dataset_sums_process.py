"""Runs the process that reads a data set for its statistics (``agent.features.privacy.workers.dataset_sums``)."""

from agent.drivers.system.python_command import code_path, module_command
from agent.drivers.system.short_process import Outcome, run_process_async
from agent.features.privacy.logic.data_statistics.worker_messages import FROM_SUMS, SumsFailed, SumsRequest
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.messagepack_codec import pack
from agent.wire.statistics_messages import DataSums

READ_S_MAX = 180.0
"""As long as a trainer has to read its data."""
SUMS_BYTES_MAX = MESH_BODY_BYTES_MAX - 8192
"""Largest size of the sums, which stay in the agent's memory until the other sites have read their data."""
_ENVIRONMENT = {
    "LC_ALL": "C.UTF-8",
    "PYTHONDONTWRITEBYTECODE": "1",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",  # otherwise its threads start before the sandbox
}


async def run_reader(module: str, request: bytes) -> Outcome:
    """Run a worker that reads a data set once, with ``request`` as its standard input."""
    environment = {**_ENVIRONMENT, **code_path()}
    return await run_process_async(module_command(module), READ_S_MAX, stdin=request, cwd="/", env=environment)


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
