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
