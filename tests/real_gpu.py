"""The duties of workers on a real NVIDIA GPU. Only ``make gpu`` runs these, because they break CUDA contexts."""

import mmap
import multiprocessing
from unittest.mock import Mock

import pytest
import torch

from agent.cli.doctor.gpu.temporary_site import MODELS
from agent.daemon.models.gpu_driver_wait import Probe, try_driver
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.features.language.workers.providers import decoders_differ
from agent.features.pipelines.workers.torch_pipelines.torch_gpu import TorchGpu
from agent.foundation.memory_shortage import Shortage, shortage_of
from agent.wire.worker_messages import EXIT_GPU_FAULT
from agent.workers.onnx.device_start import compute
from agent.workers.runtime.control_channel import ControlChannel
from agent.workers.runtime.cuda_context import CudaContext
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.session import CUDA_PROVIDER

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("step", ["driver", "context"])
async def test_a_driver_that_is_ready_is_recognized(step):
    assert await try_driver(Probe(step, ""))


def index_beyond_a_tensor(library):
    compute(CUDA_PROVIDER)
    ones = torch.ones(2, device="cuda")
    assert library.find_fault() == ""
    DUTIES.begin(ControlChannel(Mock()), library)
    DUTIES.run(Mock(), lambda: float(ones[torch.tensor([9], device="cuda")]))


@pytest.mark.parametrize("library", [TorchGpu, CudaContext])
def test_a_device_side_assert_ends_the_process(library):
    process = multiprocessing.get_context("spawn").Process(target=index_beyond_a_tensor, args=(library(),))
    process.start()
    process.join()
    assert process.exitcode == EXIT_GPU_FAULT


@pytest.mark.parametrize(("allowed", "asked", "shortage"), [(0.01, 0.02, Shortage.GPU_LIMIT), (1.0, 2, Shortage.GPU)])
def test_pytorchs_errors_tell_the_limit_from_a_full_gpu(allowed, asked, shortage):
    torch.cuda.set_per_process_memory_fraction(allowed)
    with pytest.raises(RuntimeError) as raised:
        torch.empty(round(asked * torch.cuda.mem_get_info()[1]), dtype=torch.uint8, device="cuda")
    assert (shortage_of(raised.value), TorchGpu().find_fault()) == (shortage, "")


def load_decoder(gpu):
    with (MODELS / "text/model.onnx.data").open("rb") as file:
        weights = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    graph = (MODELS / "text/model.onnx").read_bytes()
    return Decoder(graph, weights, context_max=512, head_size=64, rows=8, threads=1, cache_bytes=2 << 20, gpu=gpu)


def test_a_decoder_shrinks_and_stays_right_when_its_cache_is_divided_anew():
    decoder = load_decoder(GpuMemory())
    for texts, longest in ((2, 500), (decoder.rows, 50)):
        decoder.arrange(texts, longest)
        assert decoders_differ(decoder, load_decoder(None)) == ""
    assert decoder.pool.scratch.taken(0, 1)._owner.any(), "the run that shrinks has written its token"
