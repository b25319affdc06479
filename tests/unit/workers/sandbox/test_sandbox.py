"""The sandbox; each case has its own process, as confinement cannot be undone."""

import errno
import os
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from agent.workers.sandbox.sandbox import Confinement, landlock_abi

pytestmark = pytest.mark.process

REPOSITORY = Path(__file__).parents[4]
HELD = f"landlock {landlock_abi()}, seccomp" if landlock_abi() else "mount namespace, seccomp"
HIDDEN = () if landlock_abi() else (errno.ENOENT, errno.ENOTDIR, errno.EROFS)
"""A mount namespace refuses with these errors, too. ``test_mount_namespace.py`` runs this file without Landlock."""


def confined(code: str, folder: Path, *, before: str = "", descriptors: tuple[int, ...] = (), **limits: int) -> str:
    """Run ``code`` in a process that may read ``folder/read`` and write ``folder/write``."""
    (folder / "read").mkdir(exist_ok=True)
    (folder / "write").mkdir(exist_ok=True)
    program = f"""
import os, socket, sys
from pathlib import Path
from agent.workers.sandbox.sandbox import confine
folder = Path({str(folder)!r})
{textwrap.dedent(before)}
held = confine(read=[folder / "read"], write=[folder / "write"], **{limits!r})
{textwrap.dedent(code)}
"""
    environment = {"PYTHONPATH": str(REPOSITORY), "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        pass_fds=descriptors,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def outcomes(statements: list[str], folder: Path, before: str = "") -> dict[str, str]:
    """For each statement the name of the error that it ends in, ``done`` if it ends in none."""
    said = confined(
        f"""
        for statement in {statements!r}:
            try:
                exec(statement)
            except BaseException as error:
                print("PermissionError" if getattr(error, "errno", 0) in {HIDDEN} else type(error).__name__)
            else:
                print("done")
        """,
        folder,
        before=before,
    )
    return dict(zip(statements, said.split("\n"), strict=True))


def test_it_says_what_confines_the_process(tmp_path: Path) -> None:
    assert confined("print(held)", tmp_path) == HELD


REFUSED = [
    "open('/etc/passwd')",
    "os.listdir('/etc')",
    "os.listdir(folder)",
    "open(folder / 'secret').read()",
    "open(folder / 'read' / 'new', 'w')",
    "open(folder / 'new', 'w')",
    "os.unlink(folder / 'secret')",
    "os.rename(folder / 'write', folder / 'other')",
    "os.symlink('/etc/passwd', folder / 'write' / 'link')",
    "os.mkfifo(folder / 'write' / 'pipe')",
    "open('../../../../../../../../etc/passwd', opener=lambda path, flags: os.open(path, flags, dir_fd=held_folder))",
    "os.open('secret', os.O_RDONLY, dir_fd=held_parent)",
    "open(f'/proc/self/task/{os.getpid()}/fd/{held_open}', 'r+')",
    "open(f'/proc/{os.getppid()}/mem', 'rb')",
    "os.chmod(folder / 'secret', 0o777)",
    "os.utime(folder / 'secret')",
    "os.truncate(folder / 'secret', 0)",
    "os.truncate(folder / 'read' / 'data', 0)",
    "os.truncate(f'/proc/self/fd/{held_open}', 0)",
    "os.open(folder / 'read' / 'data', os.O_TRUNC)",
    "os.open(folder / 'secret', 3)",
    "os.open(folder / 'secret', 3 | os.O_TRUNC)",
    "os.open(f'/proc/self/fd/{held_open}', os.O_TRUNC)",
    "open(f'/proc/self/fd/{held_open}', 'r+')",
    "os.listdir('/proc/1')",
    "open('/proc/self/root/etc/passwd')",
    "open(f'/proc/{os.getppid()}/environ')",
    "os.setpriority(os.PRIO_PROCESS, os.getppid(), 19)",
    "open('/tmp/out', 'w')",
    "socket.socket()",
    "socket.socket(socket.AF_UNIX)",
    "socket.socketpair()",
    "socket.socket(socket.AF_INET, socket.SOCK_DGRAM)",
    "os.fork()",
    "os.execv('/bin/true', ['true'])",
    "os.posix_spawn('/bin/true', ['true'], {})",
    "os.kill(os.getppid(), 0)",
    "os.kill(1, 0)",
    "fcntl.fcntl(1, fcntl.F_SETOWN, os.getppid())",
    "fcntl.ioctl(1, 0x8901, struct.pack('i', os.getppid()))",
    "os.sched_setaffinity(os.getppid(), os.sched_getaffinity(0))",
    "fcntl.fcntl(held_open, fcntl.F_SETLEASE, fcntl.F_WRLCK)",
    "fcntl.ioctl(os.open(folder / 'write' / 'big', os.O_CREAT | os.O_WRONLY), 0x4030582A, bytes(48))",
]
MOVED = [
    "os.rename(folder / 'read' / 'data', folder / 'write' / 'data')",
    "os.link(folder / 'secret', folder / 'write' / 'secret')",
    "os.replace(folder / 'write', folder / 'read')",
]


@pytest.mark.parametrize("version", [1, 2, 3, 5, None])
def test_what_a_worker_does_not_need_is_refused(tmp_path: Path, version: int | None) -> None:
    """Whatever the kernel's version of Landlock: an old one is simulated by its smaller set of rules."""
    (tmp_path / "read").mkdir()
    for name in ("secret", "read/data"):
        (tmp_path / name).write_text("patient 7")
    before = "import fcntl, struct; held_open = os.open(folder / 'read' / 'data', os.O_RDONLY)\n"
    before += "held_folder, held_parent = os.open(folder / 'read', os.O_RDONLY), os.open(folder, os.O_PATH)\n"
    if version is not None:
        if version > landlock_abi():
            pytest.skip("this kernel is older")
        before += f"import agent.workers.sandbox.sandbox as one; one.landlock_abi = lambda: {version}"
    found = outcomes(REFUSED + MOVED, tmp_path, before)
    assert {name: found.pop(name) in ("OSError", "PermissionError") for name in MOVED} == dict.fromkeys(MOVED, True)
    assert found == dict.fromkeys(REFUSED, "PermissionError")
    for name in ("secret", "read/data"):
        assert (tmp_path / name).read_text() == "patient 7"


def test_python_finds_its_time_zones_and_file_types(tmp_path: Path) -> None:
    statements = [
        "import zoneinfo; zoneinfo.ZoneInfo('Europe/Berlin')",
        "import mimetypes; mimetypes.guess_type('page.jpg')",
    ]
    assert outcomes(statements, tmp_path) == dict.fromkeys(statements, "done")


def test_inherited_internet_sockets_connect_and_accept_nothing(tmp_path: Path) -> None:
    before = """
    listener, inherited = socket.create_server(("127.0.0.1", 0)), socket.socket()
    there = listener.getsockname()
    """
    statements = ["inherited.connect(there)", "listener.accept()"]
    assert outcomes(statements, tmp_path, before) == dict.fromkeys(statements, "PermissionError")


def test_given_files_and_inherited_descriptors_keep_working(tmp_path: Path) -> None:
    (tmp_path / "read").mkdir()
    (tmp_path / "read" / "data").write_text("kept")
    (tmp_path / "open").write_text("held")
    mine, theirs = socket.socketpair()
    with mine, theirs:
        print_out = confined(
            f"""
            channel = socket.socket(fileno={theirs.fileno()})
            channel.sendall(b"hello")
            out = folder / "write" / "deeper" / "update"
            out.parent.mkdir()
            out.with_suffix(".part").write_text("new")
            out.with_suffix(".part").rename(out)
            with out.open("r+") as file:
                file.truncate(1)
            open(os.devnull, "w").write("nothing")
            os.kill(os.getpid(), 0)
            print((folder / "read" / "data").read_text(), held_open.read(), out.read_text())
            """,
            tmp_path,
            before="held_open = open(folder / 'open')",
            descriptors=(theirs.fileno(),),
        )
        assert print_out == "kept held n"
        assert mine.recv(16) == b"hello"


def test_a_descriptor_received_later_can_be_used(tmp_path: Path) -> None:
    (tmp_path / "model").write_text("bytes")
    mine, theirs = socket.socketpair()
    with mine, theirs, (tmp_path / "model").open() as model:
        socket.send_fds(mine, [b"x"], [model.fileno()])
        code = f"""
        _, received, _, _ = socket.recv_fds(socket.socket(fileno={theirs.fileno()}), 1, 1)
        print(os.read(received[0], 9).decode())
        """
        assert confined(code, tmp_path, descriptors=(theirs.fileno(),)) == "bytes"


def test_threads_start_and_are_confined_too(tmp_path: Path) -> None:
    code = """
    import threading
    said = []
    def look():
        try:
            open("/etc/passwd")
        except (PermissionError, FileNotFoundError):
            said.append("refused")
    thread = threading.Thread(target=look)
    thread.start()
    thread.join()
    print(said)
    """
    assert confined(code, tmp_path) == "['refused']"


def test_a_search_for_a_library_does_not_fail_where_nothing_can_be_written(tmp_path: Path) -> None:
    """PyTorch's build for CUDA searches when it is imported."""
    before = f"""
        import ctypes.util, tempfile
        os.environ["PATH"], tempfile.tempdir = {os.environ["PATH"]!r}, str(folder / "read")
    """
    assert confined("print(ctypes.util.find_library('dl'))", tmp_path, before=before) == "None"


OF_HARDWARE = ("/sys/bus/pci/devices", "/sys/devices/system/memory/block_size_bytes")
CUDA_INIT = [
    "open(f'/proc/self/task/{thread.native_id}/comm', 'w').write('cuda')",
    "open(f'/proc/{os.getppid()}/comm', 'w')",
    "memfd_create('x')",
]


def test_only_a_worker_with_a_gpu_may_name_its_threads_as_cuda_does(tmp_path: Path) -> None:
    """Without that ``cuInit`` fails; the thread is younger than the sandbox, as CUDA's are."""
    before = """
        import threading
        from agent.drivers.system.linux_calls import memfd_create
        from agent.workers.sandbox.system_call_filter import DENIED, UNCOUNTED
        plain = confine
        def confine(**given):
            held = plain(**given, denied=DENIED | UNCOUNTED, devices={})
            globals()["thread"] = threading.Thread(target=threading.Event().wait, daemon=True)
            thread.start()
            return held
    """
    with_gpu = outcomes(CUDA_INIT, tmp_path, before.format('[Path("/dev/zero")]'))
    assert list(with_gpu.values()) == ["done" if landlock_abi() else "PermissionError", "PermissionError", "done"]
    without = outcomes(CUDA_INIT, tmp_path, before.format("[]"))
    assert list(without.values()) == ["PermissionError"] * 3


WITH_GPU = """
    plain = confine
    confine = lambda **given: plain(**given, devices=[Path("/dev/zero")], has_own_network={})
    made = lambda flags=0: socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | flags)
"""


def test_a_worker_with_a_gpu_reads_the_files_of_cuda_and_makes_no_socket(tmp_path: Path) -> None:
    needed = [
        "open('/proc/sys/vm/mmap_min_addr').read()",
        "open('/proc/devices').read()",
        *(f"os.close(os.open({path!r}, os.O_RDONLY))" for path in OF_HARDWARE if Path(path).exists()),
    ]
    refused = [
        "made()",
        "socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)",
        "socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)",
        "socket.socket(socket.AF_INET, socket.SOCK_STREAM)",
        "socket.socket(socket.AF_INET, socket.SOCK_SEQPACKET)",
        "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)",
        "socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)",
        "open('/proc/sys/vm/swappiness')",
    ]
    found = outcomes([*needed, *refused], tmp_path, WITH_GPU.format(False))
    assert found == dict.fromkeys(needed, "done") | dict.fromkeys(refused, "PermissionError")
    without = ["socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)", *needed]
    assert {*outcomes(without, tmp_path).values()} == {"PermissionError"}


def test_a_process_with_a_gpu_that_may_connect_makes_no_unix_socket(tmp_path: Path) -> None:
    found = outcomes(["made()", "socket.socket().close()"], tmp_path, WITH_GPU.format(True))
    assert list(found.values()) == ["PermissionError", "done"]


def test_a_thread_that_is_older_is_named_as_a_gap(tmp_path: Path) -> None:
    before = """
    import threading
    end = threading.Event()
    threading.Thread(target=end.wait).start()
    """
    said = confined("print(held); end.set()", tmp_path, before=before)
    assert ("landlock for 1 threads started before" if landlock_abi() else "mount namespace: unshare: ") in said


def test_memory_files_and_open_files_are_bounded(tmp_path: Path) -> None:
    code = """
    import resource
    try:
        bytearray(1 << 30)
    except MemoryError:
        print("memory")
    try:
        (folder / "write" / "big").write_bytes(bytes(2 << 20))
    except OSError as error:
        print(error.errno == 27)
    print(resource.getrlimit(resource.RLIMIT_CORE), resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    """
    said = confined(code, tmp_path, memory_bytes=512 << 20, file_bytes_max=1 << 20)
    assert said.split("\n") == ["memory", "True", "(0, 0) 8192"]


def test_a_path_that_is_missing_is_named(tmp_path: Path) -> None:
    code = """
    from agent.foundation.errors import ConfigError
    try:
        confine(read=[folder / "nowhere"])
    except ConfigError as error:
        print(error.what == f"cannot confine a worker to {folder / 'nowhere'}")
    """
    assert confined("", tmp_path, before=code) == "True"


def test_missing_kernel_features_are_never_passed_over() -> None:
    assert Confinement("", False, ("landlock: off", "seccomp: off")).describe() == ("none: landlock: off; seccomp: off")
    assert Confinement("", True, ("landlock: off",)).describe() == "seccomp (not: landlock: off)"


def test_onnxruntime_runs_inside(tmp_path: Path) -> None:
    before = """
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import numpy, onnxruntime
    """
    code = """
    from onnx import TensorProto, helper
    graph = helper.make_graph(
        [helper.make_node("Add", ["a", "a"], ["b"])], "g",
        [helper.make_tensor_value_info("a", TensorProto.FLOAT, [2])],
        [helper.make_tensor_value_info("b", TensorProto.FLOAT, [2])])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    session = onnxruntime.InferenceSession(
        model.SerializeToString(), providers=["CPUExecutionProvider"])
    print(held, session.run(None, {"a": numpy.ones(2, numpy.float32)})[0].tolist())
    """
    assert confined(code, tmp_path, before=before) == f"{HELD} [2.0, 2.0]"


def test_every_system_call_of_the_deny_list_is_refused(tmp_path: Path) -> None:
    code = """
    import ctypes, errno, platform
    from agent.workers.sandbox.system_call_filter import CLONE3, DENIED, OPENAT2
    machine = platform.machine()
    libc = ctypes.CDLL(None, use_errno=True)
    def outcome(number):
        ctypes.set_errno(0)
        return libc.syscall(number, *[ctypes.c_long(-1)] * 6), ctypes.get_errno()
    for name, numbers in DENIED.items():
        number = numbers[0 if machine == "x86_64" else 1]
        if number >= 0 and outcome(number) != (-1, errno.EPERM):
            print(name)
    print({outcome(number) for number in (CLONE3, OPENAT2)} == {(-1, errno.ENOSYS)})
    """
    assert confined(code, tmp_path) == "True"


def test_nobody_gets_rid_of_the_signal_that_comes_when_its_parent_dies(tmp_path: Path) -> None:
    code = """
    import ctypes, signal
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    said = ctypes.c_int()
    print([prctl(1, number) for number in (0, signal.SIGTERM)], prctl(2, ctypes.byref(said)), said.value)
    """
    before = "from agent.drivers.processes.blocking_channel import exit_with_parent; exit_with_parent()"
    assert confined(code, tmp_path, before=before) == "[-1, -1] 0 9"


def test_without_confinement_the_same_statements_work(tmp_path: Path) -> None:
    (tmp_path / "secret").touch()
    harmless = ("os.listdir", "os.chmod", "os.utime", "os.kill(os.getppid")
    chosen = [statement for statement in REFUSED if statement.startswith(harmless)]
    assert len(chosen) == 6
    for statement in chosen:
        exec(statement, {"os": os, "folder": tmp_path})


def test_a_server_may_only_listen_in_its_folder_and_become_its_program(tmp_path: Path) -> None:
    (tmp_path / "own").mkdir()
    (tmp_path / "own/secret").write_text("x")
    program = """
import os, socket, sys
from pathlib import Path
from agent.workers.sandbox.sandbox import confine_server
confine_server(Path("/bin/echo"), Path("own"), read=[])
server = socket.socket(socket.AF_UNIX)
server.bind("own/server.sock")
server.listen()
for statement in sys.argv[1:]:
    try:
        exec(statement)
    except OSError as error:
        if isinstance(error, PermissionError) or error.errno in HIDDEN:
            continue
    print(statement, flush=True)
os.execv("/bin/echo", ["echo", "it runs"])
"""
    refused = (
        "socket.socket(socket.AF_UNIX).connect('own/server.sock')",
        "socket.socket(socket.AF_UNIX).bind('other.sock')",
        "socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)",
        "socket.socket()",
        "socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)",
        *("open('own/secret')", "open('own/new', 'w')") * bool(landlock_abi()),  # a writable mount allows them
        "os.symlink('/etc/passwd', 'own/link')",
        "open('new', 'w')",
        "os.fork()",
        "os.execv('/bin/true', ['true'])",
    )
    done = subprocess.run(
        [sys.executable, "-c", f"{HIDDEN = }{program}", *refused],
        cwd=tmp_path,
        env={"PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("it runs\n", "")
