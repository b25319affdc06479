"""Runs a Python engine in its sandbox, and ends as the engine does.

``python -m agent.features.model_servers.workers.engines.python_sandbox REQUEST``, with a ``SandboxRequest`` as JSON.

This process stays outside the sandbox, but in its network. Its child confines itself, starts the engine and watches
the cache. When either of them or the engine's main process ends, all the engine's processes are killed. Unless this
process gets SIGKILL, it ends last: after SIGTERM, its end means that the GPUs are free.

If the engine listens on a port, this process listens on the socket. It answers each connection with the descriptor of a
new connection to the port, or closes it if the engine does not listen yet. Requests do not pass through it.
"""

import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.drivers.processes.file_confinement import ALLOW_ISOLATION
from agent.features.model_servers.drivers.python_installation import INSTALL
from agent.features.model_servers.workers.engines import kernel_cache
from agent.features.model_servers.workers.engines.python_confinement import TEMPORARY, SandboxRequest, confine_engine
from agent.foundation.errors import AtollError, ConfigError
from agent.workers.sandbox.isolated_processes import IsolatedProcesses, hide_this_process, make_namespaces

REFUSED: Final = os.EX_CONFIG
"""The exit code if the engine was not started. The last line of output says why."""
CONNECT_S: Final = 5.0
"""Over loopback, connecting takes time only if the engine has stopped accepting."""


def main() -> NoReturn:
    """Run the engine."""
    # If the worker has ended before this, the first line of output has no reader, and the engine is not started.
    exit_with_parent()
    request = SandboxRequest(**json.loads(sys.argv[1]))
    os.chdir("/")
    try:
        make_namespaces()
    except OSError as error:
        sys.exit(_refuse_namespaces(request, error))
    try:
        kernel_cache.hold_cache(Path(request.cache))
        listener = socket.create_server(request.socket, family=socket.AF_UNIX) if request.port else None
    except OSError as error:
        mend = "make sure that the agent's user can write there, and that the disk has room"
        sys.exit(_refuse(ConfigError(f"cannot prepare the folders of {request.program}", why=str(error), mend=mend)))
    _end_with(_supervise(request, listener))


def _supervise(request: SandboxRequest, listener: socket.socket | None) -> int:
    """Return the engine's exit code, or minus its signal, once all its processes have ended."""
    stops = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
    received: list[int] = []

    def stop(number: int, _frame: object) -> None:
        received.append(number)
        processes.kill()

    signal.pthread_sigmask(signal.SIG_BLOCK, stops)  # until there is something to kill
    processes = IsolatedProcesses(partial(_run_engine, request, listener))
    for number in stops:
        signal.signal(number, stop)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, stops)
    if listener is not None:
        with listener:
            while processes.ending not in select.select([processes.ending, listener.fileno()], [], [])[0]:
                _pass_connection(listener, request.port)
    code = processes.wait()
    return -received[0] if received else code


def _pass_connection(listener: socket.socket, port: int) -> None:
    with suppress(OSError), listener.accept()[0] as worker, socket.socket() as engine:
        engine.settimeout(CONNECT_S)
        engine.connect(("127.0.0.1", port))
        engine.settimeout(None)  # the receiver shares this mode
        socket.send_fds(worker, [b"1"], [engine.fileno()])


def _run_engine(request: SandboxRequest, listener: socket.socket | None) -> int:
    """As process 1, confine this process and start the engine; return as ``_supervise``."""
    if listener is not None:
        listener.close()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        sandbox, variables = confine_engine(request)
    except OSError as error:
        return _refuse_namespaces(request, error)
    except AtollError as error:
        return _refuse(error)
    hide_this_process()
    _print(f"atoll: {request.program} starts in its sandbox: {sandbox}")
    try:
        command = [request.program, *request.arguments]
        engine = subprocess.Popen(command, env=variables, cwd=TEMPORARY, stdin=subprocess.DEVNULL)
    except OSError as error:
        return _refuse(ConfigError(f"cannot start {request.program}", why=str(error.strerror), mend=INSTALL))
    return _wait_for_engine(engine.pid, Path(request.cache))


def _wait_for_engine(engine: int, cache: Path) -> int:
    """Meanwhile reap the processes that have lost their parents, and check the cache."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    check_at = time.monotonic() + kernel_cache.CHECK_EVERY_S
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == engine:
            return os.waitstatus_to_exitcode(status)
        if time.monotonic() >= check_at:
            if kernel_cache.is_too_large(cache):
                why = f"{cache} holds more than {kernel_cache.CACHE_BYTES_MAX >> 30} GiB, or cannot be read"
                _refuse(ConfigError("the engine is stopped", why=why, mend="its next start empties that folder"))
                return 1
            check_at = time.monotonic() + kernel_cache.CHECK_EVERY_S
        if not pid:
            signal.sigtimedwait({signal.SIGCHLD}, max(0.0, check_at - time.monotonic()))


def _end_with(code: int) -> NoReturn:
    """Exit with this code, or by the signal whose number is minus this code."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


def _refuse_namespaces(request: SandboxRequest, error: OSError) -> int:
    why = f"the system refuses the namespaces of its sandbox ({error.strerror})"
    return _refuse(ConfigError(f"{request.program} is not started", why=why, mend=ALLOW_ISOLATION))


def _refuse(error: AtollError) -> int:
    _print(f"atoll: error: {error.what}: {error.why}; {error.mend}")
    return REFUSED


def _print(line: str) -> None:
    os.write(sys.stdout.fileno(), os.fsencode(f"{line}\n"))


if __name__ == "__main__":
    main()
