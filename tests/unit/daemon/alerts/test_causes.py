"""What the doctor finds, lost GPUs, full disks and sites that are gone are causes of alerts."""

import shutil
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.config.settings import SitePart, SiteSettings
from agent.daemon.alerts import causes as module
from agent.daemon.alerts.causes import REBOOT_S, Causes, from_checks, gone_sites, refused_models
from agent.drivers.database.store import Store
from agent.drivers.hardware.nvml import NvmlReading
from agent.foundation.ids import SiteId
from agent.site.alerts.alerts import ELSEWHERE, MESH, SETTLE_S, SITES
from agent.wire.gateway_control_messages import model_key

PARIS, ROME, OSLO = (SiteId(name * 32) for name in (b"p", b"r", b"o"))


def row(check: str, evidence: str, mend: str = "do this", *, ok: bool = False) -> dict[str, Any]:
    return {"check": check, "ok": ok, "evidence": evidence, "mend": mend}


def test_problems_and_advice_of_the_doctor_are_causes() -> None:
    found = from_checks(
        [
            row("clock", "+45 s from the median"),
            row("voting", "it votes", "", ok=True),
            row("models", "two are refused"),
            row("alerts", "3 wait"),
            row("fallback", "a model runs on CPU: no CUDA", ok=True),
            row("upgrade", "the upgrade to 2 failed here: slow", ok=True),
            row("upgrade", "the upgrade to 3 failed here: slow", ok=True),
        ]
    )
    assert [(one.text, one.fix) for one in found][:2] == [
        ("clock: +45 s from the median", "do this"),
        ("a model runs on CPU: no CUDA", "do this"),
    ]
    assert len({one.key for one in found}) == 4
    assert from_checks([row("clock", "+50 s from the median")])[0].key == found[0].key


def test_the_advice_for_a_site_behind_nat_is_no_cause_but_its_problems_are() -> None:
    checks = ("inbound calls", "gossip", "homes", "older sites")
    assert from_checks([row(check, "it works", ok=True) for check in checks]) == []
    assert len(from_checks([row(check, "it fails") for check in checks])) == len(checks)


def site(since: float = float("inf")) -> Any:
    states = {PARIS: "dead", ROME: "left", OSLO: "dead"}
    return SimpleNamespace(
        me=SiteId(b"b" * 32),
        site_blobs=SimpleNamespace(rollouts=SimpleNamespace(rollback_reasons=lambda _: [])),
        swim=SimpleNamespace(
            members=lambda: {
                one: SimpleNamespace(site=one, state=state, changed_at=since, refused=frozenset())
                for one, state in states.items()
            }
        ),
        identities=SimpleNamespace(known=lambda _: None, is_gone=lambda one: one == OSLO),
    )


def test_a_site_is_gone_if_it_does_not_answer_or_stays_away_after_its_goodbye() -> None:
    assert [one.key for one in gone_sites(site(0.0), [], REBOOT_S - 1)] == [PARIS.hex()]
    assert [one.key for one in gone_sites(site(0.0), [], REBOOT_S)] == [PARIS.hex(), ROME.hex()]
    assert len(gone_sites(site(), [ROME, PARIS], 0.0)) == 2
    assert REBOOT_S < SETTLE_S


def test_what_all_sites_see_is_marked_so_that_one_tells_it() -> None:
    found = from_checks([row("issuer rome", "it ends"), row("clock", "x"), row("outbound calls", "x")])
    assert [one.group for one in found] == [MESH, ""]


def test_the_first_site_that_refuses_a_model_tells_it() -> None:
    first: Any = SimpleNamespace(site=SiteId(b"a" * 32), state="alive", refused={model_key("m", "1")})
    here: Any = SimpleNamespace(me=PARIS, swim=SimpleNamespace(members=lambda: {first.site: first}))
    troubles = {"m:1": "it is broken", "m:2": "it is broken, too"}
    assert [one.group for one in refused_models(here, troubles)] == [ELSEWHERE, "models"]
    first.state = "dead"
    assert [one.group for one in refused_models(here, troubles)] == ["models", "models"]


@pytest.fixture
async def causes(tmp_path):
    store = await Store.open(tmp_path / "atoll.db")
    parts: Any = SimpleNamespace(
        site=site(),
        store=store,
        hardware=SimpleNamespace(gpus=("0", "1")),
        sensors=SimpleNamespace(temperature_c=97.0, limited_c=None),
        models=SimpleNamespace(troubles=lambda: {"double:2": "it crashes"}),
        renewing=SimpleNamespace(away=list),
    )
    settings = SiteSettings(site=SitePart(state_dir=tmp_path))
    operations: Any = SimpleNamespace(doctor=AsyncMock(return_value=[]))
    yield lambda: Causes(settings, parts, operations)
    await store.close()


async def test_machine_and_models_are_looked_at(causes, monkeypatch):
    def readings(*gpus: str, problem: str = "") -> None:
        monkeypatch.setattr(module, "read_nvml", lambda _: NvmlReading("580", gpus, problem))

    async def found(at: Causes) -> list[str]:
        return [one.text for one in await at.find() if one.group != SITES]

    usage = shutil.disk_usage("/")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage.__class__(4 << 40, 0, 30 << 30))
    readings("L4", "L4")
    model = "the model double:2 is not served here: it crashes"
    assert await found(causes()) == [model, "the machine is too hot: 97 °C"]
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage.__class__(64 << 30, 0, 5 << 30))
    monkeypatch.setattr(module, "is_undervolted", lambda: True)
    readings("L4")
    restarted = causes()
    here = restarted._parts.site
    first, gpu, disk, _, voltage = await found(restarted)
    assert (first, gpu) == (model, "a GPU is lost: 1 of 2 are there")
    assert disk.startswith("the disk fills up: 5.4 of 69 GB are free")
    assert "voltage" in voltage
    taken_back = ["the rollout of double:2 was taken back: it crashes"]
    here.site_blobs.rollouts.rollback_reasons = lambda _: taken_back
    assert [one for one in await found(restarted) if "double" in one] == taken_back
    readings("L4", problem="GPU 1: GPU is lost")
    assert "a GPU is lost: GPU 1: GPU is lost" in await found(restarted)
    readings("L4", "L4")
    assert not any("GPU" in one for one in await found(restarted))


async def test_no_gpu_is_lost_where_none_was_ever_counted(causes, monkeypatch):
    reading = NvmlReading("", (), "NVML Shared Library Not Found")
    monkeypatch.setattr(module, "read_nvml", lambda _: reading)
    assert "gpu" not in [one.key for one in await causes().find()]
