"""Runs a short process that reads a data set, so that no row enters the control process."""

from agent.drivers.system.python_command import code_path, module_command
from agent.drivers.system.short_process import Outcome, run_process_async

READ_S_MAX = 180.0
"""As long as a trainer has to read its data."""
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
