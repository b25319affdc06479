"""Confines itself, and becomes llama-server.

``python -m agent.workers.upstream.llama_server_sandbox FOLDER MEMORY_BYTES PROGRAM ARGUMENT...``; the folder has
nothing but links to the model's files. The server may read these and its libraries, and listen on a Unix socket there.
"""

import os
import sys
from pathlib import Path
from typing import NoReturn

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.workers.sandbox.gpu_files import gpu_devices
from agent.workers.sandbox.sandbox import confine_server


def libraries(program: Path) -> list[Path]:
    """Return where its libraries are, if not with the system's.

    llama.cpp's own builds have them beside the program, in a folder that may hold other things, too.
    """
    found = [*program.parent.glob("lib*.so*")]
    if program.parent.name == "bin":
        found += [program.parents[1] / name for name in ("lib", "lib64")]
    found += map(Path, os.environ.get("LD_LIBRARY_PATH", "").split(":"))
    return [one for one in found if one.is_absolute() and one.exists()]


def main() -> NoReturn:
    """Run the program."""
    exit_with_parent()
    folder, memory_bytes, program = Path(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])
    sandbox = confine_server(
        program,
        folder,
        read=[*folder.iterdir(), *libraries(program)],
        devices=gpu_devices(),
        memory_bytes=memory_bytes or None,
    )
    os.write(sys.stdout.fileno(), f"atoll: {program} starts in its sandbox: {sandbox}\n".encode())
    os.execv(program, sys.argv[3:])  # noqa: S606 - the program of the operator's settings


if __name__ == "__main__":
    main()
