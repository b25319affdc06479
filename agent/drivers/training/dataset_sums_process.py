"""Runs the process that reads a data set for its statistics (``agent.workers.dataset_sums``)."""

import asyncio
from asyncio.subprocess import PIPE
from contextlib import suppress

from agent.drivers.system.python_command import code_path, module_command
from agent.training.data_statistics.worker_messages import FROM_SUMS, SumsFailed, SumsRequest
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.messagepack_codec import pack
from agent.wire.statistics_messages import DataSums

READ_S_MAX = 180.0
"""As long as a trainer has to read its data."""
SUMS_BYTES_MAX = MESH_BODY_BYTES_MAX - 8192
"""They stay in the agent's memory until the other sites have read their data."""
_ENVIRONMENT = {
    "LC_ALL": "C.UTF-8",
    "PYTHONDONTWRITEBYTECODE": "1",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",  # otherwise its threads start before the sandbox
}


async def read_sums(request: SumsRequest) -> DataSums | SumsFailed:
    """Return the sums, or why there are none. Cancelling this ends the process."""
    try:
        process = await asyncio.create_subprocess_exec(
            *module_command("agent.workers.dataset_sums"),
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            cwd="/",
            env={**_ENVIRONMENT, **code_path()},
        )
    except OSError as error:
        return SumsFailed(str(error), "it cannot start a process to read its data")
    try:
        async with asyncio.timeout(READ_S_MAX):
            output, errors = await process.communicate(pack(request))
    except TimeoutError:
        what = f"it takes more than {READ_S_MAX:.0f} s to read its data"
        return SumsFailed(what, what)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        what = f"the process that reads its data ended with status {process.returncode}"
        last = errors.decode(errors="replace").strip().rpartition("\n")[2]
        return SumsFailed(f"{what}: {last[:500]}", what)
    if len(output) > SUMS_BYTES_MAX:
        what = "its sums do not fit into a message; ask for fewer columns"
        return SumsFailed(what, what)
    found: DataSums | SumsFailed = FROM_SUMS.unpack(output, SUMS_BYTES_MAX)
    return found
