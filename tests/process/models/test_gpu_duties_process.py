"""The real worker of each kind of model that may get a GPU has the same duties, over a stand-in driver."""

import os
import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest

from agent.daemon.models.gpu_driver_wait import Probe, try_driver
from agent.daemon.models.worker_plan import find_worker
from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.processes.child_process import bare_environment
from agent.drivers.system.python_command import module_command
from agent.wire.model_kinds import FOLDER_KINDS, KINDS
from agent.wire.worker_messages import (
    EXIT_GPU_FAULT,
    FROM_WORKER,
    TO_WORKER,
    LivenessCheck,
    LoadModel,
    Pong,
    ReturnGpuMemory,
    WorkerReady,
)
from agent.wire.worker_settings import DeviceSettings, EngineSettings, LanguageSettings, OnnxSettings
from tests.packaged_python import packaged_python
from tests.stand_in_cuda import build_cuda, compile_c
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

CUDA = DeviceSettings(("CUDAExecutionProvider",))
WITH_GPU = [kind for kind in KINDS.values() if (kind.is_shared or kind.tries_gpu) and kind.engine not in FOLDER_KINDS]
"""The placer gives the engines of folders their GPUs, and their workers open none."""
MIB = 1 << 20

# The builds of PyTorch and llama.cpp for CUDA do not run over the stand-in, so these two call it in their place.
TORCH = """
import ctypes
from unittest.mock import MagicMock

driver = ctypes.CDLL("libcuda.so.1")
backends = ones = conv2d = cuda = MagicMock()
device = lambda name: MagicMock(index=0)

def synchronize():
    if driver.cudaDeviceSynchronize():
        raise RuntimeError("CUDA error: an illegal memory access was encountered")

def mem_get_info():
    synchronize()
    sizes = ctypes.c_size_t(), ctypes.c_size_t()
    driver.cudaMemGetInfo(*map(ctypes.byref, sizes))
    return tuple(size.value for size in sizes)

cuda.synchronize = synchronize
cuda.mem_get_info = mem_get_info
"""
LLAMA_SERVER = r"""
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>
int main(int count, char **words) {
    struct sockaddr_un address = {AF_UNIX};
    struct stat file;
    char request[4096];
    if (count == 2) return 0;
    strcpy(address.sun_path, words[count - 1]);
    struct pollfd server = {socket(AF_UNIX, SOCK_STREAM, 0), POLLIN};
    bind(server.fd, (void *)&address, sizeof address);
    listen(server.fd, 8);
    if (!stat(FOLDER "/late", &file)) dprintf(2, "E ggml_cuda_init: failed to initialize CUDA: not yet\n");
    else dprintf(2, "I load_tensors: CUDA0 model buffer size = 3.00 MiB\nI kv: CUDA0 KV buffer size = 2.00 MiB\n");
    dprintf(2, "I listening on\n");
    while (stat(FOLDER "/memory-0", &file) || file.st_size % 2 == 0) {
        if (!poll(&server, 1, 50)) continue;
        int client = accept(server.fd, 0, 0);
        read(client, request, sizeof request);
        dprintf(client, "HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n{\"data\":[]}");
        close(client);
    }
    dprintf(2, "E CUDA error: an illegal memory access was encountered\n");
    return 1;
}
"""


@pytest.fixture(scope="module")
def libraries(tmp_path_factory):
    folder = build_cuda(tmp_path_factory.mktemp("gpu"), mib=64)
    (folder / "torch.py").write_text(TORCH)
    compile_c(LLAMA_SERVER, folder / "llama-server", f'-DFOLDER="{folder}"')
    generator(folder / "model.gguf")
    return folder


@pytest.fixture
def gpu(libraries, monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", str(libraries))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    for name in ("late", "memory-0"):
        (libraries / name).unlink(missing_ok=True)
    return libraries


def receive_until(channel, is_last):
    messages = []
    while not messages or not is_last(messages[-1]):
        messages.append(FROM_WORKER.unpack(channel.receive()[0]))
    return messages


@contextmanager
def started(kind, gpu):
    """Yield a worker that has tried its GPU, with its channel and its messages so far."""
    settings = {
        "onnx": OnnxSettings(device=CUDA),
        "language": LanguageSettings(MIB, device=CUDA),
        "pipeline": LanguageSettings(MIB, device=CUDA),
        "engine": EngineSettings(str(gpu / "llama-server"), device=DeviceSettings(paths=(str(gpu),))),
    }[kind.settings]
    environment = bare_environment()
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(gpu), environment.get("PYTHONPATH"))))
    ours, theirs = pair()
    command = module_command(find_worker(kind), "--channel-fd", str(theirs.fileno()), python=packaged_python())
    with ExitStack() as stack:
        with theirs:
            worker = stack.enter_context(subprocess.Popen(command, pass_fds=[theirs.fileno()], env=environment))
        stack.callback(worker.kill)
        channel = stack.enter_context(closing(BlockingChannel(ours)))
        channel.send(TO_WORKER.pack(settings))
        messages = receive_until(channel, lambda message: isinstance(message, WorkerReady))
        if kind.engine:  # only the server opens the GPU
            file = stack.enter_context((gpu / "model.gguf").open("rb"))
            channel.send(
                TO_WORKER.pack(LoadModel(bytes(8), "m", "1", "here", bytes(32), CUDA.providers)), [file.fileno()]
            )
            messages = receive_until(channel, lambda message: not isinstance(message, Pong))
        yield worker, channel, messages


def test_the_other_kinds_get_no_settings_with_which_to_open_a_gpu():
    others = (kind for kind in KINDS.values() if not (kind in WITH_GPU or kind.engine or kind.is_adapter))
    assert {kind.settings for kind in others} == {"code", "upstream"}


@pytest.mark.parametrize("kind", WITH_GPU, ids=lambda kind: kind.name)
def test_a_worker_says_that_it_waits_for_a_late_driver(kind, gpu):
    (gpu / "late").touch()
    with started(kind, gpu) as (_, _, messages):
        assert messages[0].gpu.awaits == "driver"


@pytest.mark.parametrize("kind", WITH_GPU, ids=lambda kind: kind.name)
def test_a_worker_reports_memory_can_be_asked_for_it_and_exits_when_its_context_breaks(kind, gpu):
    with started(kind, gpu) as (worker, channel, messages):
        if kind.engine:
            assert messages[-1].gpu_bytes == 5 * MIB
        else:
            assert (messages[0].gpu.total_bytes, messages[0].gpu.awaits) == (64 * MIB, "")
        channel.send(TO_WORKER.pack(ReturnGpuMemory()))
        channel.send(TO_WORKER.pack(LivenessCheck()))
        receive_until(channel, lambda message: message == Pong())
        with (gpu / "memory-0").open("ab") as accounts:
            accounts.write(b"!")
        assert worker.wait(100) == EXIT_GPU_FAULT


async def test_a_worker_on_a_full_gpu_waits_for_a_context(gpu, tmp_path, monkeypatch):
    assert await try_driver(Probe("context", ""))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(build_cuda(tmp_path, mib=0)))
    with started(KINDS["onnx"], gpu) as (_, _, messages):
        assert messages[0].gpu.awaits == "context"
    assert not await try_driver(Probe("context", ""))
