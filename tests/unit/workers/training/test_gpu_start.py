"""A trainer says why it does not use the GPU that it was given; no machine has one with the number 63."""

import sys
from pathlib import Path

import pytest

from agent.drivers.training.fork_server_client import ForkServerClient
from agent.training.trainer_messages import GPUS_MAX, AttemptFailed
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
