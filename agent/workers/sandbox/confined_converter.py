"""Runs a converter of models in a sandbox: ``python -m agent.workers.sandbox.confined_converter MODULE ARGUMENT...``.

Converters read files from the internet with large libraries. On Linux, the sandbox has no network, starts no programs,
and lets them write only to the working folder. The module's function ``run`` gets the arguments, and the text that it
returns is the standard output. If it fails, the last line of standard error says why.
"""

import contextlib
import importlib
import logging
import os
import sys
import warnings
from pathlib import Path

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.workers.sandbox.conversion_sandbox import confine_on_linux
from agent.workers.sandbox.out_of_memory import is_out_of_memory

REASON_CHARS_MAX = 400


def main() -> None:
    """Carry out the command line."""
    module, *arguments = sys.argv[1:]
    exit_with_parent()
    with contextlib.suppress(OSError):  # if memory runs out, the kernel ends this, and not a site
        Path("/proc/self/oom_score_adj").write_text("1000")
    # Before the import: libraries start threads, which only the sandbox of the thread that starts them confines.
    confine_on_linux(read=[Path("/")], write=[Path.cwd()])
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")  # PyTorch's exporter warns about its own code
    status, reason = 0, ""
    with os.fdopen(os.dup(1), "w", encoding="utf-8", newline="") as output:
        os.dup2(2, 1)  # libraries print, too
        try:
            output.write(importlib.import_module(module).run(*arguments) or "")
        except SystemExit as end:
            status, reason = (end.code, "") if isinstance(end.code, int) else (1, str(end.code))
        except Exception as error:  # noqa: BLE001 - transformers and PyTorch raise many kinds
            cause = error.__cause__ or error  # the text of PyTorch's exporter is a page of advice
            status, reason = 1, "memory is short" if is_out_of_memory(error) else f"{type(cause).__name__}: {cause}"
    os.write(2, f"\n{' '.join(reason.split()):.{REASON_CHARS_MAX}}".encode(errors="replace"))
    os._exit(status)  # PyTorch takes a second to clean up


if __name__ == "__main__":
    main()
