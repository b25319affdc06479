"""``atoll doctor --gpu`` on a machine without a GPU, beside a running site. Only ``make prove`` also trains."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from agent.cli.doctor.gpu import steps
from agent.cli.doctor.gpu.temporary_site import TemporarySite
from tests.effort import PROVES
from tests.llama_cpp_programs import program

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

MODELS = ("ONNX model", "language model", "GGUF model", "transformers model")


@pytest.mark.parametrize("profile", ["generic-nvidia", "generic"][: 1 + PROVES])
def test_every_step_runs_and_says_that_the_gpu_is_not_used(profile: str, tmp_path_factory) -> None:
    folder = tmp_path_factory.mktemp("gpu")
    (temporary := folder / "t").mkdir()
    own = TemporarySite("confidential", folder)
    settings = {
        "hardware": {"profile": profile},
        "serving": {"workers": 1},
        "serving.llama_server": {"program": program()},
        "training": {"enabled": PROVES},
        "engines.transformers": {"program": Path(sys.executable).with_name("transformers")},
    }
    try:
        own.begin(settings, None)
        own.serve("private-model", "images.onnx")
        before = own.status()["processes"]
        done = subprocess.run(
            [sys.executable, "-m", "agent", "doctor", "--gpu", "--json", "--config", own.config],
            cwd=folder,
            env=os.environ | {"TMPDIR": str(temporary), "PYTHONPATH": str(Path(__file__).parents[3])},
            capture_output=True,
            check=False,
        )
        assert [process["pid"] for process in own.status()["processes"]] == [process["pid"] for process in before]
        listed = own.atoll("model", "list"), own.atoll("status")
    finally:
        own.stop()
    assert done.returncode == 1, done.stderr
    answer = json.loads(done.stdout)
    checks = {check["check"]: check for check in answer["checks"]}
    has_fallen_back = profile != "generic"
    assert [("ready on cpu fallback" in line) for line in listed] == [has_fallen_back] * 2
    assert checks["models of the running site"]["ok"] != has_fallen_back
    for name in MODELS:
        assert checks[f"{name}: answers"]["ok"], checks
        assert not checks[f"{name}: device"]["ok"]
        assert checks[f"{name}: device"]["evidence"].startswith("cpu fallback: " if has_fallen_back else "cpu: no GPU")
    if has_fallen_back:  # an engine that is given a GPU never runs without it
        assert not checks["transformers serve"]["ok"]
        assert "CUDA cannot open GPU 0" in checks["transformers serve"]["evidence"]
    else:
        assert checks["transformers serve: answers"]["ok"], checks
        assert checks["transformers serve: kill"]["ok"], checks
        assert not checks["transformers serve: device"]["ok"]
    if PROVES:
        assert checks["training: result"]["ok"], checks
        assert not checks["training: device"]["ok"]
        assert "trains on the CPU" in checks["training: device"]["evidence"]
    report = (folder / answer["report"]).read_text()
    assert json.loads(report)["logs"]["gguf"]
    assert not [word for word in ("confidential", "private-model", "PRIVATE KEY") if word in report]
    assert not [*temporary.glob("atoll-gpu-*")]
    assert not [
        process for process in psutil.process_iter(["cmdline"]) if str(temporary) in str(process.info["cmdline"])
    ]


def test_an_interrupted_check_reports_what_it_has_and_leaves_nothing_behind(tmp_path_factory) -> None:
    folder = tmp_path_factory.mktemp("gpu")
    with subprocess.Popen(
        [sys.executable, "-m", "agent", "doctor", "--gpu", "--report", "report.json"],
        cwd=folder,
        env=os.environ | {"TMPDIR": str(folder), "PYTHONPATH": str(Path(__file__).parents[3])},
        stderr=subprocess.PIPE,
        text=True,
    ) as doctor:
        assert any("language model" in line for line in doctor.stderr)
        doctor.terminate()
    assert doctor.returncode == 128 + signal.SIGTERM
    report = json.loads((folder / "report.json").read_text())
    results = {check["check"]: check["result"] for check in report["checks"]}
    assert (results["ONNX model: answers"], results["further steps"]) == ("passed", "not_measured")
    assert report["logs"]["agent"]
    assert not [*folder.glob("atoll-gpu-*")]


if PROVES:

    def test_the_tolerance_admits_another_engine_and_not_another_prompt(tmp_path_factory) -> None:
        site = TemporarySite("one", tmp_path_factory.mktemp("gpu"))
        try:
            site.begin({"serving.llama_server": {"program": program()}, "serving": {"queue_max_s": 60.0}}, None)
            site.serve("text", "text")
            site.serve("gguf", "text.gguf", "--as-is")
            prompts = [f"{'Tell of ships. ' * number}Count" for number in range(8)]
            own, other = ([steps.generate(site, name, prompt) for prompt in prompts] for name in ("text", "gguf"))
            assert max(map(steps.logprob_difference, own, other)) < steps.LOGPROB_DIFFERENCE_MAX
            assert steps.logprob_difference(own[0], other[1]) > steps.LOGPROB_DIFFERENCE_MAX
            site.serve("images", "images.onnx")
            found = steps.memory_limit(site)
            assert found.evidence.endswith("is served"), "the CPU has no such limit"
        finally:
            site.stop()
