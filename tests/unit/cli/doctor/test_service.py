"""``agent.cli.doctor.service``: a service that keeps ending is found, whoever asks."""

import socket
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from agent.cli.doctor import service as doctor_service
from agent.cli.doctor.doctor import shareable_checks
from agent.cli.doctor.findings import Finding
from agent.cli.doctor.service import Unit, service, service_findings, unit_of
from agent.cli.shared.last_failure_file import keep_failure
from agent.config.read import parse
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError

SHOWN = {
    "LoadState": "loaded",
    "ActiveState": "activating",
    "SubState": "auto-restart",
    "NRestarts": "17",
    "Result": "exit-code",
    "ExecStart": "{ path=/opt/atoll/bin/atoll ; argv[]=/opt/atoll/bin/atoll run ; pid=0 }",
}


@pytest.fixture
def settings(tmp_path: Path) -> SiteSettings:
    return SiteSettings(site=SiteSection(state_dir=tmp_path))


def findings(settings: SiteSettings, *, is_running: bool = False) -> dict[str, Finding]:
    return {finding.check: finding for finding in service_findings(settings, is_running=is_running)}


def test_systemds_words_are_read() -> None:
    assert unit_of(SHOWN) == Unit("activating/auto-restart", 17, "exit-code", Path("/opt/atoll/bin/atoll"))
    assert unit_of({"LoadState": "not-found"}) is None
    assert unit_of({}) is None


def test_a_service_that_systemd_keeps_starting_is_a_problem() -> None:
    here = Path(sys.executable)
    assert not service(Unit("activating/auto-restart", 1, "exit-code", here), is_running=False).ok
    assert not service(Unit("failed/failed", 0, "signal", here), is_running=False).ok
    assert not service(Unit("active/running", 17, "", here), is_running=False).ok
    assert service(Unit("active/running", 17, "success", here), is_running=True).ok
    assert service(Unit("inactive/dead", 0, "success", here), is_running=False).ok


def test_a_program_that_is_not_there_is_named() -> None:
    found = service(Unit("inactive/dead", 0, "", Path("/nowhere/atoll")), is_running=False)
    assert (found.ok, "/nowhere/atoll" in found.evidence) == (False, True)


def test_a_program_that_does_not_load_is_a_problem(settings: SiteSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    monkeypatch.delitem(sys.modules, "agent.gateway.__main__", raising=False)
    found = findings(settings)["programs"]
    assert (found.ok, "uvloop" in found.evidence) == (False, True)


def test_a_run_that_failed_is_told(settings: SiteSettings) -> None:
    assert findings(settings)["last run"].ok
    keep_failure(settings, ConfigError("the port is taken"))
    found = findings(settings)["last run"]
    assert (found.ok, "the port is taken" in found.evidence) == (False, True)
    assert "last run" not in findings(settings, is_running=True)


def test_a_socket_left_behind_means_that_it_crashed(settings: SiteSettings) -> None:
    settings.runtime_dir.mkdir()
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(settings.admin_socket))
    found = findings(settings)["last run"]
    assert (found.ok, "without being stopped" in found.evidence) == (False, True)


def test_the_agents_user_is_asked_only_by_root(settings: SiteSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor_service.os, "geteuid", lambda: 1000)
    assert doctor_service.as_service_user(settings, Path("x")) == ([], False)


def test_root_must_know_the_cluster(settings: SiteSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "upgrades" not in findings(settings), "it was not installed from the package"
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "versions/1.0"))
    assert "upgrades" not in findings(settings), "container images have no installer"
    (tmp_path / "proven").symlink_to("current")
    config = tmp_path / "atoll.toml"
    settings.identity_dir.mkdir(parents=True, exist_ok=True)
    (settings.identity_dir / "root.pem").write_text("ours")
    monkeypatch.setattr(doctor_service, "DEFAULT_CONFIG", config)
    assert not findings(settings)["upgrades"].ok
    (tmp_path / "root.pem").write_text("ours")
    assert findings(settings)["upgrades"].ok


@pytest.mark.parametrize("floor", ["secure_sum = true", "sites_min = 3", "epsilon_total = 5.0"])
def test_a_site_with_a_floor_is_advised_to_keep_upgrades_to_itself(monkeypatch, tmp_path: Path, floor: str) -> None:
    monkeypatch.setattr(doctor_service, "why_fixed", lambda _: "")
    text = f'[site]\nstate_dir = "{tmp_path}"\n[datasets.d]\npath = "/d"\n[datasets.d.privacy]\n'

    def found(more: str) -> Finding | None:
        return findings(parse(text + more)).get("consent to upgrades")

    allowed = "\n[upgrades]\nneeds_consent = false"
    assert (found(floor).word, "only the package" in found(floor).evidence) == ("ok", True)
    assert (found(allowed).word, "runs as root" in found(allowed).evidence) == ("ok", True)
    assert (found(floor + allowed).word, "needs_consent = true" in found(floor + allowed).mend) == ("advice", True)


def test_shareable_findings_lack_the_journal(monkeypatch):
    monkeypatch.setattr(doctor_service, "_journal", lambda: "request 7: cannot read Meier")
    unit = doctor_service.Unit("failed/failed", 3, "exit-code", None)
    finding = replace(doctor_service.service(unit, is_running=False), check="service")
    monkeypatch.setattr("agent.cli.doctor.doctor.run_checks", lambda *_, **__: [finding])
    assert "Meier" in finding.evidence
    assert shareable_checks(None)[0].evidence.endswith("last result exit-code")
