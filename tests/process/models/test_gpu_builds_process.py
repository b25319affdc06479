"""Real sites with the CUDA builds of ONNX Runtime and llama.cpp over a stand-in driver, and with OpenVINO's plugin.

Only ``make prove`` runs them, because they download 700 MB.
"""

import json
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from daemon_cluster import ROOT, Daemon, found, running, scratch, wait_for
from onnx import TensorProto, helper, numpy_helper
from serving_site import save_model, times_model

from agent.wire.worker_settings import DeviceSettings
from agent.workers.sandbox.device_opening import rehearse
from tests.llama_cpp_programs import program
from tests.packaged_python import packaged_python
from tests.stand_in_cuda import atoll_for_cuda, build_cuda, compile_c, needed_functions
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(900)]

NVIDIA = '[hardware]\nprofile = "generic-nvidia"\n'
CUDA, CPU = "CUDAExecutionProvider", "CPUExecutionProvider"


@contextmanager
def site_with(libraries: Path, settings: str) -> Iterator[Daemon]:
    with scratch() as folder:
        site = found(folder, "berlin", extra=settings)
        site.program = ("env", f"LD_LIBRARY_PATH={libraries}", *atoll_for_cuda())
        with running(site):
            yield site.start().wait_ready(200)


def product_model(folder: Path) -> Path:
    """The stand-in's cuBLAS can compute this one."""
    weights = numpy_helper.from_array(np.float32([[1, 2], [3, 4]]), "w")
    given, result = ((name, TensorProto.FLOAT, [1, 2]) for name in "xy")
    return save_model(folder / "m.onnx", [helper.make_node("MatMul", ["x", "w"], ["y"])], [given], [result], [weights])


def push(site: Daemon, name: str, path: Path, *options: str) -> dict[str, Any]:
    """Return the model's entry in the status, once it has loaded or failed."""

    def settled() -> list[dict[str, Any]]:
        return [
            model for model in site.json("status")["models"] if model["name"] == name and model["state"] != "loading"
        ]

    site.cli("model", "push", str(path), "--name", name, *options, timeout_s=300)
    wait_for(lambda: any(model["state"] == "ready" or model["reason"] for model in settled()), 200, name, [site])
    return settled()[0]


def worker(site: Daemon) -> dict[str, Any]:
    return next(process for process in site.json("status")["processes"] if process.get("providers"))


def ask(site: Daemon, path: str, request: object) -> Any:
    headers = {"Content-Type": "application/json"}
    asking = urllib.request.Request(f"http://{site.host}:8000{path}", json.dumps(request).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(asking, timeout=100) as answer:
        return json.load(answer)


def product(site: Daemon) -> list[float]:
    request = {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 10]}]}
    return ask(site, "/v2/models/m/infer", request)["outputs"][0]["data"]


def test_onnx_runtime_serves_with_cuda_and_leaves_wrong_kernels_to_the_cpu(tmp_path: Path) -> None:
    libraries = build_cuda(tmp_path, later=(file := tmp_path / "driver.conf"))
    with site_with(libraries, f'{NVIDIA}sandbox_paths = ["{file}"]\n') as site:
        push(site, "m", product_model(tmp_path))
        assert product(site) == [31, 42]
        assert (worker(site)["providers"], worker(site)["sandbox"].endswith(", seccomp")) == ([CUDA], True)
        push(site, "idle", times_model(tmp_path, 3))
        assert "differs from the CPU's" in site.log()


def test_cuda_takes_the_operators_options_and_a_wrong_one_concerns_only_its_model(tmp_path: Path) -> None:
    options = 'provider_options = { "*" = { use_tf32 = false }, odd = { use_tf33 = true } }\n'
    with site_with(build_cuda(tmp_path), NVIDIA + options) as site:
        assert push(site, "m", product_model(tmp_path))["device"] == "gpu"
        assert "use_tf33" in push(site, "odd", product_model(tmp_path))["fallback"]


@pytest.mark.parametrize("fault", ["old", "closed", "crashing"])
def test_a_fallback_names_its_cause(tmp_path: Path, fault: str) -> None:
    behaviour, cause = {
        "old": ({"major": 7}, "compute capability 7.0"),
        "closed": ({"later": tmp_path / "driver.conf"}, "driver.conf; hardware.sandbox_paths"),
        "crashing": ({"crashes": True}, "starts its driver ends"),
    }[fault]
    with site_with(build_cuda(tmp_path, **behaviour), NVIDIA) as site:
        push(site, "m", product_model(tmp_path))
        assert product(site) == [31, 42]
        assert worker(site)["providers"] == [CPU]
        assert cause in site.cli("status", ok=False).stdout


def test_a_site_that_demands_the_gpu_refuses_the_model(tmp_path: Path) -> None:
    with site_with(build_cuda(tmp_path, major=7), f"{NVIDIA}require_gpu = true\n") as site:
        reason = push(site, "m", product_model(tmp_path), "--no-wait")["reason"]
    assert "hardware.require_gpu" in reason
    assert "compute capability 7.0" in reason


def test_the_doctor_names_what_the_sandbox_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", str(build_cuda(tmp_path, needs_socket=True)))
    code = "from agent.cli.doctor import machine; found = machine._cuda_in_sandbox(); print(found.ok, found.evidence)"
    printed = subprocess.check_output([packaged_python(), "-c", code], cwd=ROOT, text=True)
    assert printed.startswith("False")
    assert "the system call socket" in printed


@pytest.fixture
def llama_server(tmp_path: Path) -> str:
    """Put a driver that finds no GPU into ``tmp_path``, and return the settings for the CUDA build."""
    server = program(for_cuda=True)
    needed = needed_functions(server.parents[1] / "lib/libggml-cuda.so")
    names = {"cuInit", *(name for name, owner in needed.items() if not owner)}
    compile_c("".join(f"int {name}() {{ return 100; }}\n" for name in names), tmp_path / "libcuda.so.1")
    return f'[serving.llama_server]\nprogram = "{server}"\n'


def test_the_cuda_build_of_llama_server_answers_in_its_sandbox(tmp_path: Path, llama_server: str) -> None:
    with site_with(tmp_path, llama_server) as site:
        push(site, "m", generator(tmp_path / "m.gguf"), "--as-is")
        answer = ask(site, "/v1/completions", {"model": "m", "prompt": "Once", "max_tokens": 3})
    assert answer["usage"]["completion_tokens"] == 3


def test_a_gguf_model_is_refused_without_the_gpu_that_the_site_demands(tmp_path: Path, llama_server: str) -> None:
    with site_with(tmp_path, f"{llama_server}[hardware]\nrequire_gpu = true\n") as site:
        assert "require_gpu" in push(site, "m", generator(tmp_path / "m.gguf"), "--as-is", "--no-wait")["reason"]


def test_the_plugin_of_openvino_is_loaded_and_asked_for_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def failure() -> str:
        return rehearse("agent.workers.onnx.device_start", "OpenVINOExecutionProvider", DeviceSettings())

    assert failure() == "its plugin is missing; install onnxruntime-ep-openvino"
    install = ["install", "--quiet", "--no-deps", "--target", tmp_path, "onnxruntime-ep-openvino==1.8.1"]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert failure().startswith("its plugin finds no GPU") or Path("/dev/dri").exists()
