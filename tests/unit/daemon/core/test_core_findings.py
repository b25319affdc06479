"""A feature's findings reach the doctor, the status and alerts, although none of them knows the feature."""

from functools import partial
from types import SimpleNamespace

from agent.daemon.api.data_provenance import no_data
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.health import doctor, status
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.health.status import reasons_of
from agent.features.alerts.daemon.causes import cause_of
from tests.unit.daemon.daemon_sources import read_daemon_source

CAMERA = Finding("camera-streams", "problem", "the camera 'gate' sends no frames", "check its cable")
CLOCK = Finding("clock", "problem", "+45 s", "set it", reasons=["the clock here is 45 s ahead"])
TOKENS = Finding("tokens", "ok", "1 valid token", "make one")


def findings_of(*features: Feature):
    return partial(Core.findings, SimpleNamespace(features=features))


async def test_a_new_finding_reaches_every_reader_and_follows_the_released_ones() -> None:
    findings = findings_of(
        Feature(checks=[no_data(lambda: [CAMERA])]), Feature(checks=[no_data(lambda: [TOKENS, CLOCK])])
    )
    assert await AdminDoctor(findings).doctor() == [
        {"check": "clock", "ok": False, "evidence": "+45 s", "mend": "set it", "result": "failed"},
        {"check": "tokens", "ok": True, "evidence": "1 valid token", "mend": "", "result": "passed"},
        {
            "check": "camera streams",
            "ok": False,
            "evidence": CAMERA.evidence,
            "mend": "check its cable",
            "result": "failed",
        },
    ]
    assert reasons_of(findings(Audience.STATUS)) == ["the clock here is 45 s ahead", CAMERA.evidence]
    assert cause_of(findings(Audience.ALERTS)[0]).key == "camera streams"


def test_a_finding_reaches_only_its_readers() -> None:
    found = Finding("restart", "advice", "settings wait", "restart", readers=~Audience.ALERTS)
    findings = findings_of(Feature(checks=[no_data(lambda: [found])]))
    assert [findings(reader) for reader in (Audience.DOCTOR, Audience.STATUS, Audience.ALERTS)] == [
        [found],
        [found],
        [],
    ]


def test_the_status_does_not_run_slow_checks() -> None:
    runs = []
    findings = findings_of(Feature(slow_checks=[no_data(lambda: runs.append(CAMERA) or [CAMERA])]))
    assert (findings(Audience.STATUS), runs) == ([], [])
    assert findings(Audience.DOCTOR) == findings(Audience.ALERTS) == [CAMERA]


def test_the_status_gives_a_reason_once() -> None:
    assert reasons_of([CAMERA, Finding("voting", "problem", CAMERA.evidence)]) == [CAMERA.evidence]


def test_every_code_with_a_released_place_still_exists() -> None:
    source = read_daemon_source()
    codes = f"{doctor.RELEASED_ORDER} {status.RELEASED_ORDER}".split()
    assert [code for code in codes if f'"{code}"' not in source] == []
