"""Stands in the sandbox where an engine would. Its first argument names a function, whose result it prints as JSON."""

import ctypes
import errno
import json
import multiprocessing
import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import psutil
import zmq


def attempt(action: Callable[[], object]) -> str:
    try:
        action()
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"


def connect(family: int, address: object, kind: int = socket.SOCK_STREAM) -> None:
    with socket.socket(family, kind) as connection:
        connection.connect(address)


def rank(address: str, memory: str, lock: "multiprocessing.synchronize.Lock") -> None:
    os.setsid()
    assert ctypes.CDLL(None).prctl(1, signal.SIGKILL) == 0  # PR_SET_PDEATHSIG
    Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text("rank")  # CUDA does not start without this
    with lock:
        shared = SharedMemory(memory)
        shared.buf[0] += 1
    sender = zmq.Context().socket(zmq.PUSH)
    sender.connect(address)
    sender.send(b"up")
    signal.pause()


def work() -> dict[str, object]:
    """Do what vLLM, SGLang, NCCL and Triton do."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    memory, children = SharedMemory(create=True, size=1 << 20), []
    lock = multiprocessing.get_context("spawn").Lock()
    for method, address in {"fork": f"ipc://{tempfile.gettempdir()}/input", "spawn": "tcp://127.0.0.1:29500"}.items():
        children.append(multiprocessing.get_context(method).Process(target=rank, args=(address, memory.name, lock)))
        children[-1].start()
        with zmq.Context() as context, context.socket(zmq.PULL) as receiver:
            receiver.bind(address)
            assert receiver.poll(30_000)
    ranks = [child for child in psutil.Process().children(recursive=True) if child.name() == "rank"]
    for child in ranks:
        assert child.memory_info().rss
        child.cpu_affinity(child.cpu_affinity()[:1])
        child.terminate()
    for child in children:
        child.join()
    written = memory.buf[0]
    memory.unlink()

    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as descriptors,
        tempfile.TemporaryFile(dir="/dev/shm") as file,
    ):
        descriptors.bind("\0nccl")
        os.posix_fallocate(file.fileno(), 0, 1 << 20)
    connect(socket.AF_INET, ("localhost", 29500), socket.SOCK_DGRAM)
    assert list(Path("/sys/devices/system/cpu").iterdir())

    kernels = Path(os.environ["TRITON_CACHE_DIR"])
    kernels.mkdir()
    Path("kernel.c").write_text("#include <stdlib.h>\nint run(void) { return abs(-7); }\n")
    subprocess.run(["gcc", "-shared", "-fPIC", "kernel.c", "-o", kernels / "kernel.so"], check=True)
    (kernels / "link.so").symlink_to("kernel.so")
    return {
        "ended": [child.exitcode for child in children],
        "written": written,
        "compiled": ctypes.CDLL(str(kernels / "link.so")).run(),
        "interfaces": list(psutil.net_if_addrs()),
    }


def reach(folder: str, port: str, pid: str) -> dict[str, object]:
    """Try what the test has put outside the sandbox."""
    here = Path(folder)
    actions = {
        "port": lambda: connect(socket.AF_INET, ("127.0.0.1", int(port))),
        "socket": lambda: connect(socket.AF_UNIX, f"{here}/admin.sock"),
        "abstract socket": lambda: connect(socket.AF_UNIX, f"\0{here}"),
        "socket among the model's files": lambda: connect(socket.AF_UNIX, f"{here}/files/other.sock"),
        "key": (here / "key").read_text,
        "key through process 1": Path(f"/proc/1/root{here}/key").read_text,
        "process": lambda: os.kill(int(pid), 0),
        "read model": (here / "files/model").read_text,
        "write model": lambda: (here / "files/model").write_text(""),
        "chmod model": lambda: (here / "files/model").chmod(0o600),
        "write shared memory": Path("/dev/shm", here.name).touch,
    }
    return {name: attempt(action) for name, action in actions.items()} | {
        "processes": psutil.pids(),
        "session": os.getsid(0),
        "kernel's settings are read-only": bool(os.statvfs("/proc/sys").f_flag & os.ST_RDONLY),
        "capabilities": int(Path("/proc/self/status").read_text().split("CapPrm:")[1].split()[0], 16),
    }


def load(library: str, other: str) -> dict[str, object]:
    """Load a library by its name, and read another file."""
    return {"library": attempt(lambda: ctypes.CDLL(library)), "other": attempt(Path(other).read_bytes)}


def serve(address: str) -> None:
    """Leave a child in another session. Answer each connection that names a file with its text, or end as told."""
    if not os.fork():
        os.setsid()
        if os.fork():
            os._exit(0)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.pause()
        os._exit(0)
    os.wait()
    is_port = address.isdecimal()
    where, family = (("127.0.0.1", int(address)), socket.AF_INET) if is_port else (address, socket.AF_UNIX)
    with socket.create_server(where, family=family) as listener:
        os.write(1, b"listening\n")
        while True:
            with listener.accept()[0] as connection:
                request = connection.recv(1000).decode()
                if request.startswith("/"):
                    connection.sendall(Path(request).read_bytes())
                elif int(request) < 0:
                    os.kill(os.getpid(), -int(request))
                else:
                    os._exit(int(request))


if __name__ == "__main__":
    sys.stdout.write(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
