"""Atoll's dependencies have wheels for laptops."""

import subprocess
import sys

import pytest
from daemon_cluster import ROOT

pytestmark = [pytest.mark.process, pytest.mark.system]

ONLY_FOR_LINUX = ("onnxruntime-gpu", "onnxruntime-genai-cuda", "nvidia-nccl", "nvidia-cuda", "triton")


@pytest.mark.parametrize("platform", ["x86_64-pc-windows-msvc", "aarch64-apple-darwin"])
def test_the_extras_of_a_laptop_need_no_compiler(platform, monkeypatch):
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", "14.0")
    extras = [f"--extra={name}" for name in ("tables", "language", "train", "vision", "mlflow")]
    target = (f"--python-platform={platform}", "--python-version=3.11", "--only-binary=:all:", "--no-annotate")
    command = [sys.executable, "-m", "uv", "pip", "compile", ROOT / "pyproject.toml", *extras, *target]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    names = [line.partition("==")[0] for line in done.stdout.splitlines()]
    assert {"onnxruntime", "onnxruntime-genai", "torch", "xgboost"} <= {*names}
    assert [name for name in names if name.startswith(ONLY_FOR_LINUX)] == []
