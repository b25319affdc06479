"""Confines itself, and becomes llama-server.

``python -m agent.features.model_servers.workers.engines.llama_server.sandbox FOLDER MEMORY_BYTES FILES PROGRAM
ARGUMENT...``; the folder has nothing but links to the files of the model and its adapters. The server may read these
and listen on a Unix socket there.
``FILES`` is JSON: a list of further paths to read, and a list of devices.
"""

import json
import os
import sys
from pathlib import Path
from typing import NoReturn

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.workers.sandbox.sandbox import confine_server


def main() -> NoReturn:
    """Run the program."""
    exit_with_parent()
    folder, memory_bytes, program = Path(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[4])
    read, devices = ([path for path in map(Path, some) if path.exists()] for some in json.loads(sys.argv[3]))
    sandbox = confine_server(
        program, folder, read=[*folder.iterdir(), *read], devices=devices, memory_bytes=memory_bytes or None
    )
    os.write(sys.stdout.fileno(), f"atoll: {program} starts in its sandbox: {sandbox}\n".encode())
    os.execv(program, sys.argv[4:])  # noqa: S606 - the program of the operator's settings


if __name__ == "__main__":
    main()
