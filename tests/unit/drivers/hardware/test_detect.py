import os
from pathlib import Path

import psutil
import pytest

from agent.drivers.hardware.detect import detect_hardware, read_psutil

RECORDED = Path(__file__).parents[3] / "recorded"


def test_this_machine_is_detected_without_the_slow_query_of_nvml_if_it_has_no_gpu(monkeypatch) -> None:
    monkeypatch.setattr("agent.drivers.hardware.detect.has_nvidia", lambda *_: None)
    monkeypatch.setattr("subprocess.Popen", lambda *_, **__: pytest.fail("it starts a process"))
    found = detect_hardware()
    assert found.providers[-1] == "CPUExecutionProvider"
    assert found.capacity >= 1.0
    assert found.cores >= 1


def test_a_recorded_machine_is_not_mixed_with_this_one() -> None:
    found = detect_hardware(root=RECORDED / "raspberry-pi-5-8g")
    assert found.profile == "raspberry-pi-5-8g"
    assert found.summary()["capacity"] == 1.5


def test_the_operators_profiles_are_read_too(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(
        'schema = 1\nname = "mine"\ntitle = "Mine"\n[match]\ndt_compatible = ["raspberrypi,*"]\n'
        "memory_min_gib = 7.0\nmemory_max_gib = 8.5\ncpu_architecture = ['aarch64']\n"
    )
    found = detect_hardware(profiles_dir=tmp_path, root=RECORDED / "raspberry-pi-5-8g")
    assert found.profile == "mine"


def test_this_machine_tells_cores_and_memory() -> None:
    facts = dict(read_psutil())
    assert facts["cpu.usable"] == len(os.sched_getaffinity(0))
    memory = facts["memory.bytes"]
    assert isinstance(memory, int)
    assert memory > 1 << 28
    assert facts["cpu.architecture"] == os.uname().machine


def test_what_fails_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken() -> None:
        raise FileNotFoundError("/proc/meminfo")

    monkeypatch.setattr(psutil, "virtual_memory", broken)
    names = {fact.name for fact in read_psutil()}
    assert "memory.bytes" not in names
    assert "cpu.usable" in names
