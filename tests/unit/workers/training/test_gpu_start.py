"""A trainer says why it does not use the GPU that it was given; no machine has one with the number 63."""

import sys
from pathlib import Path

import psutil
import pytest

from agent.drivers.training.fork_server_client import ForkServerClient
from agent.logic.training.trainer_messages import GPUS_MAX, AttemptFailed
from agent.wire.worker_settings import DeviceSettings

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


async def test_a_site_that_demands_the_gpu_gets_no_trainer_and_hears_why(tmp_path: Path) -> None:
    (folder := tmp_path / "job").mkdir()
    required = DeviceSettings(is_required=True)
    client = ForkServerClient(
        folder=tmp_path / "server", python=sys.executable, threads=1, kept_s=0, gpu=GPUS_MAX, device=required
    )
    try:
        with pytest.raises(AttemptFailed, match=r"require_gpu.*(built without CUDA|libcuda|cuInit|GPU 0)"):
            await client.fork("trainer", folder=folder, dataset=None, memory_bytes=None)
    finally:
        await client.close()


async def test_a_trainer_inherits_the_agents_gpus_and_the_path_of_their_driver(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setenv("LD_LIBRARY_PATH", "/driver")
    (folder := tmp_path / "job").mkdir()
    client = ForkServerClient(folder=tmp_path / "server", python=sys.executable, threads=1, kept_s=0, gpu=1)
    try:
        trainer = await client.fork("trainer", folder=folder, dataset=None, memory_bytes=None)
        assert (trainer.device, "CUDA_VISIBLE_DEVICES lacks" in trainer.passed_over) == ("cpu", True)
        variables = psutil.Process(trainer.pid).environ()
        assert (variables["LD_LIBRARY_PATH"], variables["TORCH_DISABLE_NATIVE_JIT"]) == ("/driver", "1")
        await trainer.end()
    finally:
        await client.close()
