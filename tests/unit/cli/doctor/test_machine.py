"""``agent.cli.doctor.machine``: each check can find something."""

import re
import resource
import sqlite3
import sys
import tomllib
from importlib.metadata import PackageNotFoundError
from pathlib import Path

import pytest

from agent.cli.doctor import machine
from agent.cli.doctor.findings import Finding
from agent.drivers.system.extras import install_advice
from agent.drivers.system.short_process import Outcome


def findings(*, has_data: bool = False) -> dict[str, Finding]:
    return {finding.check: finding for finding in machine.machine_findings(has_data=has_data)}


def test_this_machine_is_good_enough() -> None:
    found = findings()
    assert len(found.keys() - {"gpu", "gpu: sandbox"}) == 9
    assert [finding for finding in found.values() if not finding.ok] == []
    assert "aiohttp 3" in found["packages"].evidence


def test_every_package_that_the_agent_needs_is_looked_for() -> None:
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
    on_linux = [text for text in project["dependencies"] if not text.endswith("sys_platform != 'linux'")]
    needed = {re.match(r"[\w-]+", text)[0] for text in on_linux}
    assert needed - set(machine.ONNXRUNTIME_PACKAGES) == set(machine.PACKAGES)


def test_an_old_sqlite_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    assert not findings()["sqlite"].ok


def test_missing_packages_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def version(name: str) -> str:
        if name in ("orjson", "torch", "onnxruntime", "onnxruntime-gpu"):
            raise PackageNotFoundError(name)
        return "1"

    monkeypatch.setattr(machine, "version", version)
    found = findings()
    assert not found["packages"].ok
    assert "missing: orjson" in found["packages"].evidence
    assert not found["onnxruntime"].ok
    found = findings(has_data=True)
    assert found["training packages"].ok
    assert found["training packages"].evidence.endswith("; missing: torch")
    assert "cannot train" in found["training packages"].mend.replace("not train", "cannot train")


def test_only_the_demo_may_lack_the_packages_for_language_models(monkeypatch, tmp_path):
    monkeypatch.setattr(machine, "_versions", lambda _: ([], ["llguidance", "tokenizers"]))
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert not findings()["packages"].ok
    (tmp_path / machine.DEMO_STAMP).touch()
    found = findings()["packages"]
    assert found.ok
    assert "cannot serve language models" in found.mend


def test_a_site_without_data_needs_no_packages_for_training(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "TRAINING_PACKAGES", ("pytest", "not-installed"))
    assert not findings()["training packages"].mend
    assert install_advice("train") in findings(has_data=True)["training packages"].mend


def test_a_missing_library_of_cuda_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "_has_gpu", lambda: True)
    assert "CUDA's lib" in findings()["gpu"].evidence
    monkeypatch.setattr(machine, "run_process", lambda *_: Outcome("", 0, output=b"libcublas.so.13"))
    found = findings()["gpu"]
    assert found.evidence == "CUDA's libcublas.so.13 is missing"
    assert install_advice("gpu") in found.mend
    monkeypatch.setattr(machine.platform, "machine", lambda: "aarch64")  # which has no such package
    assert f"built for this GPU and Python 3.{sys.version_info.minor} " in findings()["gpu"].mend


def test_a_driver_that_hangs_does_not_end_the_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "_has_gpu", lambda: True)
    monkeypatch.setattr(machine, "module_command", lambda *_: ["sleep", "1000"])
    monkeypatch.setattr(machine, "GPU_S_MAX", 0.01)
    monkeypatch.setattr(machine, "GPU_START_S_MAX", 0.01)
    assert "nvidia-smi" in findings()["gpu"].mend


def test_libraries_for_a_gpu_that_is_not_there_are_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "_has_gpu", lambda: False)
    assert "gpu" not in findings()
    monkeypatch.setattr(sys, "path", [*sys.path, machine.GPU_PACKAGE])
    assert "no driver" in findings()["gpu"].evidence
    assert "run on the CPU" in findings()["gpu"].mend


@pytest.mark.process
def test_both_runtimes_at_once_are_advised_against(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "version", lambda _: "1")
    found = findings()["onnxruntime"]
    assert found.ok
    assert "remove both" in found.mend


def test_any_version_of_landlock_confines_own_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "landlock_abi", lambda: 1)
    assert findings()["sandbox: landlock"] == Finding("sandbox: landlock", ok=True, evidence="ABI 1")


def test_few_open_files_are_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, 1024))
    found = findings()["open files"]
    assert not found.ok
    assert "4096" in found.mend
