"""Findings, lost GPUs, full disks and sites that are gone are causes of alerts."""

import shutil
from types import SimpleNamespace
from typing import Any

import pytest

from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.daemon.core.findings import Audience, Finding, for_each
from agent.daemon.models.health import refused_models, rollout_checks
from agent.daemon.trust.log_commands import AdminTrust
from agent.drivers.database.store import Store
from agent.drivers.hardware.nvml import NvmlReading
from agent.features.alerts.daemon import causes as module
from agent.features.alerts.daemon.causes import REBOOT_S, Causes, cause_of, gone_sites
from agent.features.alerts.logic.alerts import ELSEWHERE, MESH, SETTLE_S, SITES
from agent.foundation.ids import SiteId
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from tests.unit.logic.site.sites_of_one_cluster import World

PARIS, ROME, OSLO = (SiteId(name * 32) for name in (b"p", b"r", b"o"))


def test_the_key_of_an_alert_is_the_name_of_its_check_and_for_several_also_the_first_clause() -> None:
    findings = [
        Finding("trust-log", "problem", "it is older", "do this"),
        *for_each(
            "model-servers", "advice", ["model a:1 is not served here: slow", "model b:1 waits, as usual"], "wait"
        ),
    ]
    assert [(cause.key, cause.text, cause.fix) for cause in map(cause_of, findings)] == [
        ("trust log", "trust log: it is older", "do this"),
        ("model servers model a:1 is not served here", "model a:1 is not served here: slow", "wait"),
        ("model servers model b:1 waits", "model b:1 waits, as usual", "wait"),
    ]


def site(since: float = float("inf")) -> Any:
    states = {PARIS: "dead", ROME: "left", OSLO: "dead"}
    return SimpleNamespace(
        me=SiteId(b"b" * 32),
        site_blobs=SimpleNamespace(rollouts=SimpleNamespace(rollback_reasons=lambda _=(): [], parts={})),
        swim=SimpleNamespace(
            members=lambda: {
                site_id: SimpleNamespace(site=site_id, state=state, changed_at=since, refused=frozenset())
                for site_id, state in states.items()
            }
        ),
        identities=SimpleNamespace(known=lambda _: None, is_gone=lambda site_id: site_id == OSLO),
    )


def test_a_site_is_gone_if_it_does_not_answer_or_stays_away_after_its_goodbye() -> None:
    assert [cause.key for cause in gone_sites(site(0.0), [], REBOOT_S - 1)] == [PARIS.hex()]
    assert [cause.key for cause in gone_sites(site(0.0), [], REBOOT_S)] == [PARIS.hex(), ROME.hex()]
    assert len(gone_sites(site(), [ROME, PARIS], 0.0)) == 2
    assert REBOOT_S < SETTLE_S


def test_what_all_sites_see_is_marked_so_that_one_tells_it() -> None:
    findings = [Finding("identity", "problem", "x", scope="cluster"), Finding("clock", "problem", "x")]
    assert [cause_of(finding).group for finding in findings] == [MESH, ""]


def test_an_issuer_tells_itself_that_its_key_is_damaged_because_no_other_site_knows() -> None:
    here = World().add().site
    parts: Any = SimpleNamespace(site=here, trouble="the key cannot be read")
    (found,) = (
        finding
        for finding in AdminTrust(here.trust, parts, parts, parts, parts, list).checks()
        if finding.severity != "ok"
    )
    assert (cause_of(found).key, cause_of(found).group) == ("issuer key", "")


def test_the_first_site_that_refuses_a_model_tells_it() -> None:
    first: Any = SimpleNamespace(site=SiteId(b"a" * 32), state="alive", refused={model_key("m", "1")})
    here: Any = SimpleNamespace(
        me=PARIS, swim=SimpleNamespace(members=lambda: {first.site: first}), site_blobs=site().site_blobs
    )
    troubles = {"m:1": "it is broken", "m:2": "it is broken, too"}
    assert [cause_of(finding).group for finding in refused_models(here, troubles)] == [ELSEWHERE, "models"]
    first.state = "dead"
    assert [cause_of(finding).group for finding in refused_models(here, troubles)] == ["models", "models"]


@pytest.fixture
async def causes(tmp_path):
    store = await Store.open(tmp_path / "atoll.db")
    here = site()

    def findings(reader: Audience) -> list[Finding]:
        found = [
            Finding("clock", "ok", "+0 s"),
            *refused_models(here, {"double:2": "it crashes"}),
            *rollout_checks(here),
        ]
        return [finding for finding in found if reader in finding.readers]

    core: Any = SimpleNamespace(
        settings=SiteSettings(site=SiteSection(state_dir=tmp_path)),
        site=here,
        store=store,
        hardware=SimpleNamespace(gpus=("0", "1")),
        findings=findings,
        away=list,
    )
    sensors: Any = SimpleNamespace(temperature_c=97.0, limited_c=None)
    yield lambda: Causes(core, sensors)
    await store.close()


async def test_machine_and_models_are_looked_at(causes, monkeypatch):
    def readings(*gpus: str, problem: str = "") -> None:
        monkeypatch.setattr(module, "read_nvml", lambda _: NvmlReading("580", gpus, problem))

    async def found(at: Causes) -> list[str]:
        return [cause.text for cause in await at.find() if cause.group != SITES]

    usage = shutil.disk_usage("/")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage.__class__(4 << 40, 0, 30 << 30))
    readings("L4", "L4")
    model = "the model double:2 is not served here: it crashes"
    assert await found(causes()) == [model, "the machine is too hot: 97 °C"]
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage.__class__(64 << 30, 0, 5 << 30))
    monkeypatch.setattr(module, "is_undervolted", lambda: True)
    readings("L4")
    restarted = causes()
    here = restarted._core.site
    first, gpu, disk, _, voltage = await found(restarted)
    assert (first, gpu) == (model, "a GPU is lost: 1 of 2 are there")
    assert disk.startswith("the disk fills up: 5.4 of 69 GB are free")
    assert "voltage" in voltage
    taken_back = ["the rollout of double:2 was taken back: it crashes"]
    here.site_blobs.rollouts.rollback_reasons = lambda _=(): taken_back
    here.site_blobs.rollouts.parts["double"] = SimpleNamespace(
        version="double:2", state=SimpleNamespace(stage=Stage.FAILED)
    )
    assert [text for text in await found(restarted) if "double" in text] == taken_back
    readings("L4", problem="GPU 1: GPU is lost")
    assert "a GPU is lost: GPU 1: GPU is lost" in await found(restarted)
    readings("L4", "L4")
    assert not any("GPU" in text for text in await found(restarted))


async def test_no_gpu_is_lost_where_none_was_ever_counted(causes, monkeypatch):
    reading = NvmlReading("", (), "NVML Shared Library Not Found")
    monkeypatch.setattr(module, "read_nvml", lambda _: reading)
    assert "gpu" not in [cause.key for cause in await causes().find()]
