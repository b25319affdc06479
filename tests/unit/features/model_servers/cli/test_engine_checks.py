"""What the doctor says of the engines in a site's settings."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from agent.cli.doctor.findings import Finding
from agent.cli.doctor.site_offline import site_findings
from agent.config.sections.serving import EngineSection
from agent.config.settings import SiteSettings
from agent.drivers.hardware.detect import detect_hardware
from agent.features.model_servers.cli import engine_checks
from agent.wire.engines import SGLANG, VLLM

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def without_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.cli.doctor.service._unit", lambda: None)


def check(monkeypatch: pytest.MonkeyPatch, name: str, engine: EngineSection, gpus: tuple[str, ...] = ()) -> Finding:
    monkeypatch.setattr(engine_checks, "detect_hardware", lambda *_: replace(detect_hardware(), gpus=gpus))
    return engine_checks.PythonEngineCheck().check(name, SiteSettings(engines={name: engine}))


@pytest.mark.parametrize(
    ("name", "wanted", "present", "is_ok", "evidence"),
    [
        ("transformers", (), (), True, "its models run on the CPU"),
        ("vllm", ("1",), ("0", "1"), True, "its models run on GPU 1"),
        ("vllm", (), (), False, "vLLM needs a GPU"),
        ("sglang", ("1", "2"), ("0", "1"), False, "gpus names 2, but this site has 0, 1"),
    ],
)
def test_the_gpus_are_compared_with_the_sites(monkeypatch, name, wanted, present, is_ok, evidence) -> None:
    finding = check(monkeypatch, name, EngineSection(sys.executable, gpus=wanted), present)
    assert (finding.ok, evidence in finding.evidence) == (is_ok, True), finding


def test_the_doctor_names_a_missing_program_or_python(tmp_path: Path) -> None:
    (tmp_path / "sglang").write_text(f"#!{tmp_path}/python\n")
    (tmp_path / "sglang").chmod(0o755)
    engines = {name: EngineSection(str(tmp_path / name)) for name in ("vllm", "sglang")}
    found = site_findings(SiteSettings(engines=engines), is_running=True)
    problems = {finding.check: finding.evidence for finding in found if not finding.ok}
    assert f"{tmp_path}/vllm is missing" in problems["engine vllm"]
    assert f"{tmp_path}/python is missing" in problems["engine sglang"]


@pytest.mark.parametrize(
    ("question", "answer", "mend"),
    [
        ("is_hidden_from_unit", True, "such as in /opt"),
        ("why_no_isolation", "unshare: Operation not permitted", "allow user namespaces"),
        ("allowed_namespaces", {"user", "net", "mnt"}, "with-engines.conf"),
    ],
)
def test_it_names_what_the_system_refuses(monkeypatch, question, answer, mend) -> None:
    monkeypatch.setattr(engine_checks, question, lambda *_: answer)
    finding = check(monkeypatch, "transformers", EngineSection(sys.executable))
    assert (finding.ok, mend in finding.mend) == (False, True), finding


def install(root: Path, name: str, files: set[str]) -> str:
    """Make an environment of Python 3.14 with these packages and other files; return the engine's program."""
    for file in {"bin/python", f"bin/{name}", *files}:
        path = root / (file if "/" in file else f"lib/python3.14/site-packages/{file}.dist-info/METADATA")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o755)
    (root / "bin" / name).write_text(f"#!{root}/bin/python\n")
    return str(root / "bin" / name)


HEADERS, TESTED = "include/python3.14/Python.h", f"vllm-{VLLM.tested_version}"
CUBIN, JIT_CACHE = "flashinfer_cubin-0.7.6", "flashinfer_jit_cache-0.7.6+cu130"
COMPLETE = {"bin/gcc", HEADERS, TESTED, "flashinfer_python-0.7.6", CUBIN, JIT_CACHE}


@pytest.mark.parametrize(
    ("changed", "word", "told"),
    [
        (set(), "ok", "the tested version"),
        ({"bin/gcc", "bin/clang"}, "ok", "the tested version"),
        ({TESTED, "vllm-0.8.3"}, "advice", f"install vllm=={VLLM.tested_version}"),
        ({TESTED}, "advice", "its Python has no package vllm"),
        ({"bin/gcc"}, "PROBLEM", "its sandbox finds no gcc"),
        ({HEADERS, "include/python3.13/Python.h"}, "PROBLEM", "apt install python3.14-dev"),
        ({"flashinfer_python-0.7.6"}, "advice", "lacks FlashInfer"),
        ({CUBIN}, "advice", "bin/vllm download-kernels"),
        ({CUBIN, "flashinfer_cubin-0.6.0"}, "PROBLEM", "does not load beside flashinfer_cubin 0.6.0"),
    ],
)
def test_it_checks_what_an_engine_needs_on_a_gpu(monkeypatch, tmp_path, changed, word, told) -> None:
    monkeypatch.setattr(engine_checks, "COMPILER_PATH", str(tmp_path / "nowhere"))
    finding = check(monkeypatch, "vllm", EngineSection(install(tmp_path, "vllm", COMPLETE ^ changed)), ("0",))
    assert (finding.word, told in f"{finding.evidence} {finding.mend}") == (word, True), finding


def test_sglang_also_needs_a_compiler_for_cxx_which_the_operator_may_name(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(engine_checks, "COMPILER_PATH", str(tmp_path / "nowhere"))
    program = install(tmp_path, "sglang", COMPLETE ^ {"bin/g++-14", TESTED, f"sglang-{SGLANG.tested_version}"})
    assert "finds no c++" in check(monkeypatch, "sglang", EngineSection(program), ("0",)).evidence
    assert check(monkeypatch, "sglang", EngineSection(program, variables=("CXX=g++-14",)), ("0",)).word == "ok"
