"""The sandbox of Python engines: what works in it, what is out of reach, and that nothing of it stays behind."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.python_command import code_path, module_command
from agent.features.model_servers.workers.engines.folder_engine import OFFLINE, SANDBOX
from agent.features.model_servers.workers.engines.kernel_cache import CACHE_BYTES_MAX
from tests.packaged_python import SYSTEM_PYTHON
from tests.stand_in_cuda import compile_c
from tests.unit.virtual_time import block_until
from tests.without_landlock import COMMAND as WITHOUT_LANDLOCK

pytestmark = pytest.mark.process

ORDINARY_USER = 54321
PORT = 8000
COVERED_PROC = ("unshare", "--mount", "sh", "-c", 'mount -o bind,ro /proc/sys /proc/sys && exec "$@"', "sh")
"""As under systemd's ``ProtectKernelTunables``."""
KERNELS = pytest.mark.parametrize("kernel", [(), WITHOUT_LANDLOCK], ids=["landlock", "none"])
USERS = pytest.mark.parametrize("user", [None, pytest.param(ORDINARY_USER, marks=pytest.mark.root)])


class Site:
    """The folders of one engine, and its worker's part."""

    def __init__(self, folder: Path, closing: ExitStack) -> None:
        self.folder, self._closing = folder, closing
        self.files, self.cache, self.socket = folder / "files", folder / "cache/model", folder / "run/server.sock"
        self.program = folder / "engine"
        self.program.write_text(f"#!{sys.executable}\n{Path(__file__).with_name('probing_engine.py').read_text()}")
        self.program.chmod(0o755)
        self.files.mkdir()
        self.socket.parent.mkdir()
        (self.files / "model").write_text("weights")

    def start(
        self,
        *arguments: object,
        port: int = 0,
        before: Sequence[str] = (),
        user: int | None = None,
        sandbox: Sequence[str] = module_command(SANDBOX),
    ) -> "subprocess.Popen[str]":
        request = {
            "program": str(self.program),
            "arguments": [*map(str, arguments)],
            "socket": str(self.socket),
            "port": port,
            "cache": str(self.cache),
            "read": [str(self.files)],
            "devices": [],
            "gpus": [],
            "memory_bytes": 0,
        }
        if user is not None:
            for path in (self.folder, *self.folder.rglob("*")):
                os.chown(path, user, user)
        process = subprocess.Popen(
            [*before, *sandbox, json.dumps(request)],
            env={**OFFLINE, **code_path()},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            user=user,
            group=user,
        )
        self._closing.enter_context(process)
        self._closing.callback(process.kill)
        return process

    def serve(self, port: int = 0, **options: Sequence[str]) -> tuple["subprocess.Popen[str]", list[psutil.Process]]:
        """Return the process, and all below it."""
        process = self.start("serve", port or self.socket, port=port, **options)
        assert " starts in its sandbox: " in process.stdout.readline()
        assert process.stdout.readline() == "listening\n"
        return process, psutil.Process(process.pid).children(recursive=True)

    def connect(self, port: int = 0) -> socket.socket | None:
        connection = self._closing.enter_context(socket.socket(socket.AF_UNIX))
        connection.connect(str(self.socket))
        if not port:
            return connection
        with connection:
            descriptors = socket.recv_fds(connection, 1, 1)[1]
        return self._closing.enter_context(socket.socket(fileno=descriptors[0])) if descriptors else None


@pytest.fixture
def site() -> Iterator[Site]:
    # Not tmp_path: other users cannot enter it, and it is too long for a socket.
    with tempfile.TemporaryDirectory() as folder, ExitStack() as closing:
        yield Site(Path(folder), closing)


def result_of(process: "subprocess.Popen[str]") -> dict[str, object]:
    output = process.stdout.read()
    assert process.wait() == 0, output
    assert " starts in its sandbox: mount namespace, " in output.splitlines()[0]
    assert output.splitlines()[0].endswith("seccomp")
    return json.loads(output.splitlines()[-1])


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.system  # gcc
@KERNELS
@USERS
def test_an_engine_can_do_what_vllm_does(site: Site, kernel: Sequence[str], user: int | None) -> None:
    done = result_of(site.start("work", before=kernel, user=user))
    assert done == {"ended": [-signal.SIGTERM] * 2, "written": 2, "compiled": 7, "interfaces": ["lo"]}
    assert (site.cache / "triton/kernel.so").exists()


@KERNELS
@USERS
def test_it_reaches_nothing_outside(site: Site, kernel: Sequence[str], user: int | None) -> None:
    (site.folder / "key").write_text("secret")
    with ExitStack() as listeners:
        port = listeners.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        for address in (f"{site.folder}/admin.sock", f"\0{site.folder}", f"{site.files}/other.sock"):
            listeners.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        found = result_of(site.start("reach", site.folder, port, os.getpid(), before=kernel, user=user))
    among_files = found.pop("socket among the model's files")
    if not kernel and landlock_abi() >= 9:
        assert among_files == "EACCES"
    assert found == {
        "port": "ECONNREFUSED",
        "socket": "ENOENT",
        "abstract socket": "ECONNREFUSED",
        "key": "ENOENT",
        "key through process 1": "EACCES",
        "process": "ESRCH",
        "read model": "done",
        "write model": "EROFS",
        "chmod model": "EROFS",
        "write shared memory": "done",
        "processes": [1, 2],
        "session": 1,
        "kernel's settings are read-only": True,
        "capabilities": 0,
    }
    assert not Path("/dev/shm", site.folder.name).exists()


@pytest.mark.system  # gcc
def test_it_loads_a_driver_outside_the_systems_folders_and_sees_nothing_else_there(site: Site) -> None:
    driver = compile_c("int cuInit;", site.folder / "nvidia/libcuda.so.1")
    (other := driver.with_name("key")).touch()
    found = result_of(site.start("load", driver.name, other, before=("env", f"LD_LIBRARY_PATH={driver.parent}")))
    assert found == {"library": "done", "other": "ENOENT"}


@pytest.mark.parametrize("port", [0, PORT])
def test_its_worker_reaches_it_and_it_reads_files_that_come_later(site: Site, port: int) -> None:
    site.serve(port)
    (site.files / "adapter").write_text("later")
    connection = site.connect(port)
    connection.sendall(bytes(site.files / "adapter"))
    assert connection.recv(100) == b"later"


def test_a_connection_is_closed_while_nothing_listens_on_the_port(site: Site) -> None:
    process = site.start("serve", PORT + 1, port=PORT)
    process.stdout.readline()
    assert site.connect(PORT) is None


@pytest.mark.parametrize("code", [0, 3, -signal.SIGKILL, -signal.SIGABRT])
def test_it_ends_as_the_engine_and_after_all_its_children(site: Site, code: int) -> None:
    process, tree = site.serve()
    assert len(tree) == 3
    site.connect().sendall(str(code).encode())
    assert process.wait() == code
    assert not any(map(is_alive, tree))


@KERNELS
def test_after_sigterm_it_ends_last(site: Site, kernel: Sequence[str]) -> None:
    process, tree = site.serve(PORT, before=kernel)
    process.terminate()
    assert process.wait() == -signal.SIGTERM
    assert not any(map(is_alive, tree))


@pytest.mark.parametrize("worker", [(), ("sh", "-c", '"$@"; true', "sh")], ids=["sandbox", "worker"])
def test_no_child_survives_sigkill(site: Site, worker: Sequence[str]) -> None:
    process, tree = site.serve(before=worker)
    process.kill()
    block_until(lambda: not any(map(is_alive, tree)))


@pytest.mark.parametrize(
    "system",
    [(*WITHOUT_LANDLOCK, "--no-namespaces"), pytest.param(COVERED_PROC, marks=pytest.mark.root)],
    ids=["no namespaces", "covered /proc"],
)
def test_without_its_namespaces_the_engine_is_not_started(site: Site, system: Sequence[str]) -> None:
    process = site.start("work", before=system)
    (line,) = process.stdout.readlines()
    assert process.wait() == 78
    assert line.startswith(f"atoll: error: {site.program} is not started: the system refuses the namespaces")
    assert "with-engines.conf" in line


@pytest.mark.system  # Debian's Python
def test_an_engine_starts_with_another_python_than_the_sandboxs(site: Site) -> None:
    site.program.write_text(f"#!{SYSTEM_PYTHON}\nprint('{{}}')\n")
    assert result_of(site.start()) == {}


def test_a_missing_python_is_named(site: Site) -> None:
    site.program.write_text(f"#!{site.folder}/gone/bin/python\n")
    process = site.start()
    (line,) = process.stdout.readlines()
    assert process.wait() == 78
    assert line.startswith(f"atoll: error: cannot start {site.program}: {site.folder}/gone/bin/python is missing")


@pytest.mark.prove
def test_transformers_serve_answers(site: Site) -> None:
    from tests.unit.workers.tiny_bases import tiny_base  # noqa: PLC0415 - PyTorch takes seconds to load

    model = tiny_base(site.files, "llama")
    site.program = Path(sys.executable).with_name("transformers")
    process = site.start("serve", model, "--host", "127.0.0.1", "--port", PORT, port=PORT)
    lines = []
    while "Uvicorn running" not in "".join(lines[-1:]):
        lines.append(process.stdout.readline())
        assert lines[-1], "".join(lines)
    client = http.client.HTTPConnection("localhost")
    client.sock = site.connect(PORT)
    request = {"model": str(model), "max_tokens": 2, "messages": [{"role": "user", "content": "hi"}]}
    client.request("POST", "/v1/chat/completions", json.dumps(request), {"Content-Type": "application/json"})
    answer = json.load(client.getresponse())
    assert answer["usage"]["completion_tokens"] > 0, answer


def test_a_cache_that_grows_too_large_stops_the_engine_and_is_emptied(site: Site) -> None:
    package = SANDBOX.rpartition(".")[0]
    code = (
        f"from {package} import kernel_cache, python_sandbox; kernel_cache.CHECK_EVERY_S = 0.05; python_sandbox.main()"
    )
    first, _ = site.serve(sandbox=(sys.executable, "-c", code))
    (site.cache / "link").symlink_to(site.files)
    with (site.cache / "kernels").open("wb") as file:
        file.truncate(CACHE_BYTES_MAX + 1)
    assert first.stdout.read().startswith("atoll: error: the engine is stopped")
    assert first.wait() == 1
    site.socket.unlink()
    site.serve()
    assert not list(site.cache.iterdir())
    assert (site.files / "model").exists()
