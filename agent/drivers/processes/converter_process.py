"""Starts the processes that convert a model or compare it with its original, in their sandbox."""

from pathlib import Path
from typing import Any, Final

from agent.drivers.system.python_command import module_command, without_python_settings
from agent.drivers.system.short_process import Outcome, run_process

CONVERSION_S_MAX: Final = 4 * 3600.0
"""Most models take a minute. The model builder rounds billions of weights for an hour on a small machine."""
_ENVIRONMENT: Final = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO", "PYTHONUNBUFFERED": "1"}
"""Everything is in the model's folder, so nothing is downloaded; and progress is printed at once."""


def run_converter(
    module: str, *arguments: str | Path, folder: str | Path, limit_s: float = CONVERSION_S_MAX, **options: Any
) -> Outcome:
    """Call the module's function ``run`` in a process that may write only to ``folder``.

    ``options``: those of ``run_process``.
    """
    words = (str(argument.resolve()) if isinstance(argument, Path) else argument for argument in arguments)
    command = module_command("agent.workers.sandbox.confined_converter", module, *words)
    environment = {**without_python_settings(), **_ENVIRONMENT, "TMPDIR": str(folder)}
    return run_process(command, limit_s, cwd=folder, env=environment, **options)
