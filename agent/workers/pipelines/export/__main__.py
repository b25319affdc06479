"""Converts a model into the working folder: ``python -m agent.workers.pipelines.export TASK FOLDER [compare]``.

It writes one line: why it has failed, or the result of the comparison. It reads only safetensors and runs no code from the
folder. Its sandbox has no network, and lets it write only to its working folder.
"""

import contextlib
import logging
import os
import sys
import warnings
from pathlib import Path

from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.sandbox.sandbox import confine

REASON_CHARS_MAX = 400


def _outcome(task: str, source: Path, *, compares: bool) -> tuple[int, str]:
    """Return the exit status and the line."""
    # They start threads, which only the sandbox of the thread that starts them confines.
    from agent.workers.pipelines.export.conversion import compare, convert, load_converted  # noqa: PLC0415
    from agent.workers.pipelines.export.original import Unsupported  # noqa: PLC0415

    try:
        original = convert(task, source, Path.cwd())
        return 0, compare(original, load_converted(Path.cwd())) if compares else ""
    except Unsupported as error:
        return 1, str(error)
    except Exception as error:  # noqa: BLE001 - transformers and PyTorch raise many kinds
        cause = error.__cause__ or error  # the exporter's own text is a page of advice
        why = f"{type(cause).__name__}: {' '.join(str(cause).split()):.{REASON_CHARS_MAX}}"
        return 1, "memory is short" if is_out_of_memory(cause) else why


def main() -> None:
    """Carry out the command line."""
    task, source, *more = sys.argv[1:]
    with contextlib.suppress(OSError):  # if memory runs out, the kernel ends this, and not a site
        Path("/proc/self/oom_score_adj").write_text("1000")
    confine(read=[Path("/")], write=[Path.cwd()])
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")  # the exporter warns about its own code
    with os.fdopen(os.dup(1), "w") as output:
        os.dup2(2, 1)  # libraries print, too
        status, line = _outcome(task, Path(source), compares=bool(more))
        output.write(line)
    os._exit(status)  # PyTorch takes a second to clean up


if __name__ == "__main__":
    main()
