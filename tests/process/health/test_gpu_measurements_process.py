"""The measurements of ``make gpu`` on the CPU, so that they still work when a GPU is at hand."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

CHECK = Path(__file__).parents[3] / "benchmarks/gpu_check.py"


def run_check(folder: Path, step: str, *options: str) -> tuple[int, dict[str, dict]]:
    report = folder / "report.json"
    command = [sys.executable, CHECK, "--steps", step, "--seconds", "3000", "--report", report, *options]
    status = subprocess.run(command, check=False).returncode
    return status, {row["name"]: row for row in json.loads(report.read_text())["steps"][step]["rows"]}


@pytest.mark.parametrize(
    ("step", "row", "figure"),
    [
        ("texts", "Atoll relative to ONNX Runtime's best batch", "ratio"),
        ("job", "round 2", "per_s"),
        pytest.param("images", "Atoll relative to ONNX Runtime's best batch", "ratio", marks=pytest.mark.prove),
        pytest.param("language", "fp16, 64 at once", "tokens/s", marks=pytest.mark.prove),
        pytest.param("loops", "simple loop", "tokens/s", marks=pytest.mark.prove),
        pytest.param("two-sites", "round 2", "per_s", marks=pytest.mark.prove),
    ],
)
def test_a_step_gets_its_figures_with_tiny_models(tmp_path, step, row, figure):
    status, rows = run_check(tmp_path, step, "--tiny")
    assert status == 0, rows
    assert rows[row]["figures"][figure] > 0


@pytest.mark.prove
def test_figures_of_the_cpu_are_never_reported_as_those_of_a_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    status, rows = run_check(tmp_path, "images")
    assert status == 1
    assert {row["result"] for row in rows.values()} == {"failed", "not_measured"}
    assert "the model runs on the cpu" in rows["Atoll"]["evidence"]
