"""Which files a worker with a GPU may open."""

import subprocess
from pathlib import Path

import pytest

from agent.workers.sandbox.gpu_files import gpu_devices, readable, searched_libraries, select_gpus
from tests.stand_in_cuda import compile_c


def devices(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()


def test_a_worker_may_use_one_gpu_and_what_its_driver_needs(tmp_path: Path) -> None:
    devices(tmp_path, "nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm", "null", "dri/renderD128")
    shared = ["nvidiactl", "nvidia-uvm"]
    assert [device.name for device in gpu_devices(1, tmp_path)] == ["nvidia1", *shared]
    assert [device.name for device in gpu_devices(None, tmp_path)] == ["nvidia0", "nvidia1", *shared]
    assert gpu_devices(2, tmp_path) == gpu_devices(-1, tmp_path) == ()


def test_the_gpu_of_a_jetson_has_files_of_its_own(tmp_path: Path) -> None:
    devices(tmp_path, "nvmap", "nvgpu/igpu0", "nvhost-gpu", "nvhost-ctrl", "nvme0", "dri/renderD128", "dri/card0")
    expected = ["nvmap", "nvgpu", "nvhost-ctrl", "nvhost-gpu", "renderD128"]
    assert [device.name for device in gpu_devices(None, tmp_path)] == expected
    assert [device.name for device in gpu_devices(0, tmp_path)] == expected
    assert gpu_devices(-1, tmp_path) == ()


@pytest.mark.parametrize(
    ("names", "files", "inside"),
    [
        ([], "", []),
        (["0"], "nvidia2 nvidiactl", ["0"]),
        (["2"], "nvidia1 nvidiactl", ["0"]),
        (["2", "1"], "nvidia0 nvidia1 nvidiactl", ["1", "0"]),
        (["GPU-1f"], "nvidia1 nvidiactl", ["0"]),
        (["MIG-7"], "nvidia0 nvidia1 nvidia2 nvidiactl", ["MIG-7"]),
    ],
)
def test_an_engine_gets_the_files_of_its_gpus_and_their_numbers_among_those(
    tmp_path: Path, names: list[str], files: str, inside: list[str]
) -> None:
    devices(tmp_path / "dev", "nvidia0", "nvidia1", "nvidia2", "nvidiactl")
    for bus, minor in {"0f": 2, "15": 3, "51": 0, "a0": 1}.items():  # the second is outside this site's container
        folder = tmp_path / f"proc/driver/nvidia/gpus/0000:{bus}:00.0"
        folder.mkdir(parents=True)
        (folder / "information").write_text(f"GPU UUID: \t GPU-{minor}f00\nDevice Minor: \t {minor}\n")
    found, numbers = select_gpus(names, tmp_path)
    assert ([device.name for device in found], numbers) == (files.split(), inside)


def test_the_folders_of_drivers_can_be_read(tmp_path: Path) -> None:
    for name in ("proc/driver/nvidia", "usr/share/vulkan", "usr/local/share"):
        (tmp_path / name).mkdir(parents=True)
    assert [path.name for path in readable(tmp_path)] == ["nvidia", "vulkan"]


@pytest.mark.system  # gcc
def test_the_driver_is_found_in_the_cache_that_ldconfig_writes(tmp_path, monkeypatch):
    monkeypatch.delenv("LD_LIBRARY_PATH", raising=False)
    driver = compile_c("int cuInit;", tmp_path / "nvidia/lib64/libcuda.so.1")
    subprocess.run(["/sbin/ldconfig", "-X", "-C", tmp_path / "cache", driver.parent], check=True)
    assert driver in searched_libraries(tmp_path / "cache")
