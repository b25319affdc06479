"""What the doctor says about the namespaces and compilers that a site's settings need."""

import pytest

from agent.cli.doctor import training_sandbox
from agent.config.sections.training import CodeSection, TrainingSection
from agent.drivers.system import compiler_lookup

WITH_NCCL = TrainingSection(gpu=0, code=CodeSection(processes=2, nccl=True))
WITH_GLOO = TrainingSection(gpu=0, code=CodeSection(processes=2))


@pytest.mark.parametrize(
    ("training", "refusal", "of_unit", "is_ok", "mend"),
    [
        (WITH_NCCL, "unshare: Operation not permitted", None, False, "allow user namespaces"),
        (WITH_NCCL, "", {"user", "net"}, False, "training-nccl.conf"),
        (WITH_GLOO, "", set(), False, "processes.conf"),
        (WITH_GLOO, "", {"user", "net"}, True, "set [training.code] nccl"),
    ],
)
def test_it_names_what_several_processes_lack(monkeypatch, training, refusal, of_unit, is_ok, mend):
    monkeypatch.setattr(training_sandbox, "why_no_job_network", lambda **_: refusal)
    monkeypatch.setattr(training_sandbox, "allowed_namespaces", lambda: of_unit)
    finding = training_sandbox.processes_finding(training)
    assert finding.ok == is_ok
    assert mend in finding.mend


def test_it_names_a_missing_compiler(monkeypatch, tmp_path):
    monkeypatch.setattr(compiler_lookup, "COMPILER_PATH", str(tmp_path))
    finding = training_sandbox.compilers_finding(TrainingSection())
    assert not finding.ok
    assert "gcc, g++" in finding.evidence
