"""``atoll`` from a process that has loaded it already: a start costs milliseconds instead of a second.

A server process, which all test processes share, imports the command line and the agent, and forks for every
command, daemon, and example in Python. A network namespace is entered as ``ip netns exec`` does. What a test measures
of a start, or does to the interpreter, needs the real program: ``daemon_cluster.ATOLL``.

Shell scripts run ``preloaded_command.py``, which finds the server by the environment variable
``ATOLL_PRELOADED_SITES``.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import IO, NoReturn

import forked_children
from preloaded_command import read_exit_code, request, send_signal

from agent.drivers.system.linux_calls import pidfd_open

ROOT = Path(__file__).parents[2]
REQUEST_BYTES_MAX = 1 << 20
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
IMPORTED_LATE = ("agent.drivers.mesh.mdns", "cryptography.hazmat.backends.openssl", "encodings.idna")
"""What the agent and its libraries import at their first use."""
CHEAP_SCRYPT_N = 2
"""Cost of scrypt for the root keys of tests. The real one takes a tenth of a second; booted systems use it."""
CHEAP_BACKUP_WORK = 4
"""The same for backups, as an exponent."""
MS_BIND, MS_REC, MS_SLAVE, MNT_DETACH = 0x1000, 0x4000, 0x80000, 2


class Process:
    """A forked command: what the tests use of ``subprocess.Popen``."""

    def __init__(self, pid: int, ended: int) -> None:
        """``ended``: a pipe on which the server writes the exit status."""
        self.pid, self.returncode = pid, None
        self._ended = ended

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._ended], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(f"atoll ({self.pid})", timeout or 0.0)
            self.returncode = read_exit_code(self._ended)
            os.close(self._ended)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            send_signal(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


class Preloaded:
    """The client of one server."""

    def __init__(self, path: str) -> None:
        self.path = path

    def start(self, words: Sequence[str], space: str, out: IO[bytes], err: IO[bytes], text: str = "") -> Process:
        """Run a command whose standard input is ``text``."""
        with tempfile.TemporaryFile() as given:
            given.write(text.encode())
            given.seek(0)
            return Process(*request(self.path, words, space, [given.fileno(), out.fileno(), err.fileno()]))

    def start_module(self, module: str, channel: socket.socket) -> Process:
        """Run one of a site's processes, whose output goes to this one's."""
        with Path(os.devnull).open("rb") as nothing:
            streams = [nothing.fileno(), 1, 2, channel.fileno()]
            return Process(*request(self.path, [module], "", streams))

    def run(self, words: Sequence[str], space: str, text: str, timeout_s: float) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, like ``subprocess.run``; ``text`` is its standard input."""
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            process = self.start(words, space, out, err, text)
            try:
                code = process.wait(timeout_s)
            except BaseException:
                process.kill()
                raise
            out.seek(0)
            err.seek(0)
            return subprocess.CompletedProcess(words, code, out.read().decode(), err.read().decode())


@cache
def preloaded(*, for_sites: bool = False) -> Preloaded:
    """The server for commands, or for sites; it ends when the process does that started it.

    Test processes inherit the servers of the one that started them. A process with PyTorch takes five times as long to
    fork, so commands that start no trainer have a server without it.
    """
    variable = "ATOLL_PRELOADED_SITES" if for_sites else "ATOLL_PRELOADED"
    if variable not in os.environ:
        os.environ[variable] = start_server(has_children=for_sites)
    return Preloaded(os.environ[variable])


def start_server(*, has_children: bool) -> str:
    """Start a server and return its address; with ``has_children``, it also loads what a site's other processes run."""
    folder = tempfile.mkdtemp(prefix="preloaded-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    path = f"{folder}/socket"
    client_lives, ours = os.pipe()
    os.set_inheritable(ours, False)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as requests:
        requests.bind(path)
        requests.listen(128)
        inherited = [requests.fileno(), client_lives]
        server = subprocess.Popen(
            [sys.executable, __file__, *map(str, inherited), *(["children"] if has_children else [])],
            cwd=ROOT,
            pass_fds=inherited,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
    os.close(client_lives)
    atexit.register(server.poll)  # a reference: the server outlives this function
    return path


# --- the server ----------------------------------------------------------------------------------
def serve(requests: socket.socket, client_lives: int) -> int:
    """Fork for each request until the client is gone."""
    children: dict[int, tuple[int, int]] = {}
    """Process id and the pipe for the exit status, by the descriptor that reports the child's end."""
    while True:
        ready, _, _ = select.select([requests, client_lives, *children], [], [])
        for descriptor in ready:
            if descriptor == client_lives:
                return 0
            if descriptor is requests:
                client, _ = requests.accept()
                data, descriptors, _, _ = socket.recv_fds(client, REQUEST_BYTES_MAX, 5)
                if not data:  # the client was ended before it asked
                    client.close()
                    continue
                *streams, status = descriptors
                pid = os.fork()
                if not pid:
                    client.close()
                    requests.close()
                    others = (number for _, number in children.values())
                    for number in (client_lives, status, *children, *others):
                        os.close(number)
                    end(become(*json.loads(data), streams))
                with client, contextlib.suppress(OSError):  # it may have been ended meanwhile
                    client.send(str(pid).encode())
                children[pidfd_open(pid)] = (pid, status)
                for stream in streams:
                    os.close(stream)
            else:
                pid, status = children.pop(descriptor)
                os.close(descriptor)
                with contextlib.suppress(BrokenPipeError):
                    os.write(status, str(os.waitpid(pid, 0)[1]).encode())
                os.close(status)


def end(code: int) -> NoReturn:
    """Exit without taking the interpreter apart, which would copy all memory that is shared with the server."""
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def become(words: list[str], space: str, folder: str, environment: dict[str, str], streams: list[int]) -> int:
    """Run the command as if this process had been started for it.

    With a fourth stream, ``words`` are a module of a site's process and its arguments; the stream is its channel.
    """
    from agent.cli.main import main  # noqa: PLC0415 - loaded by the server
    from tests import cpu_time  # noqa: PLC0415

    os.setsid()
    standard, channel = streams[:3], streams[3:]
    for number, stream in enumerate(standard):
        os.dup2(stream, number)
        os.close(stream)
    forked_children.open_streams()
    os.environ.clear()
    os.environ.update(environment)
    cpu_time.join_file()
    os.chdir(folder)
    sys.argv = ["atoll", *words]
    if space:
        enter(space)
    if channel:
        return forked_children.run_module(*words, ["--channel-fd", str(*channel)])
    if not words[0].endswith(".py"):
        return main(words)
    sys.argv = words
    sys.path.insert(0, str(Path(words[0]).parent))
    return forked_children.status_of(partial(runpy.run_path, words[0], run_name="__main__"))


def enter(space: str) -> None:
    """Enter a network namespace, with a ``/sys`` that shows its interfaces, and its files in ``/etc`` (ip-netns(8))."""
    libc = ctypes.CDLL(None, use_errno=True)

    def call(name: str, *arguments: object) -> None:
        if getattr(libc, name)(*arguments):
            raise OSError(ctypes.get_errno(), name)

    with Path("/run/netns", space).open() as namespace:
        call("setns", namespace.fileno(), CLONE_NEWNET)
    call("unshare", CLONE_NEWNS)
    call("mount", b"", b"/", b"none", MS_SLAVE | MS_REC, None)
    call("umount2", b"/sys", MNT_DETACH)
    call("mount", space.encode(), b"/sys", b"sysfs", 0, None)
    for file in Path("/etc/netns", space).glob("*"):
        call("mount", bytes(file), f"/etc/{file.name}".encode(), b"none", MS_BIND, None)


def grow_interned_strings() -> None:
    """Make Python enlarge its table of interned strings now.

    It does so once, when enough paths have come and gone. With PyTorch's names in the table that takes 4 MB, which
    would look like a leak in a site that has run for a while.
    """
    for number in range(200_000):
        sys.intern(str(number))


def load(*, has_children: bool) -> None:
    """Import what the verbs import when they run."""
    from agent.drivers.system import memory_tuning  # noqa: PLC0415 - see ``__main__``

    with memory_tuning.importing():
        import agent.cli.main  # noqa: PLC0415
        import agent.daemon.run  # noqa: PLC0415
        import tests.cpu_time  # noqa: F401, PLC0415
        from agent.daemon.upgrades.import_check import import_features  # noqa: PLC0415
        from agent.drivers.hardware import profile_files  # noqa: PLC0415
        from agent.drivers.system import age_encryption, keystore  # noqa: PLC0415
        from agent.drivers.system.feature_registry import list_features  # noqa: PLC0415

        import_features()
        modules = [*pkgutil.walk_packages(agent.cli.__path__, "agent.cli.")]
        for feature in list_features():
            modules += pkgutil.walk_packages([str(feature.folder / "cli")], feature.qualify("cli."))
        for module in modules:
            if module.name != "agent.features.demo.cli.triton_client":  # a site runs without numpy
                importlib.import_module(module.name)
        for name in IMPORTED_LATE:
            importlib.import_module(name)
        keystore._SCRYPT_N = CHEAP_SCRYPT_N
        age_encryption.WORK = CHEAP_BACKUP_WORK
        agent.cli.parser.build()
        profile_files.parse_profile = cache(profile_files.parse_profile)
        profile_files.load_profiles([profile_files.shipped_dir()])
        if has_children:
            forked_children.load()
            grow_interned_strings()
    # A command runs what it registers itself, not what the libraries would do at the end of this server.
    atexit._clear()
    weakref.finalize._registry.clear()
    atexit.register(weakref.finalize._exitfunc)
    gc.freeze()


if __name__ == "__main__":
    sys.path.remove(str(Path(__file__).parent))
    load(has_children=len(sys.argv) > 3)
    # Taking PyTorch apart would take seconds.
    os._exit(serve(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])))
