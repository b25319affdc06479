"""What the page shows of sites."""

import asyncio
from types import SimpleNamespace

import pytest

from agent.daemon.api.site_listing import SiteFilter
from agent.features.web_ui.daemon.page import sites
from agent.features.web_ui.daemon.page.sites import SiteReports, SiteViews, health
from agent.foundation.errors import Unreachable
from agent.wire.answers.members import MemberRow

MEMBER = {
    "site": "aa",
    "name": "shop-7",
    "region": "south",
    "tier": "edge",
    "jurisdiction": "FR",
    "status": "alive",
    "rtt_ms": 12.345,
    "load": 0.123,
    "serving": ["double:2"],
    "unreachable": "",
    "away": "",
    "self": False,
    "connection": "relayed",
    "via": "hub",
    "address": "198.51.100.7",
    "hidden": True,
    "homes": ["hub"],
    "last_heard_at": None,
    "endpoint": "198.51.100.7:7411",
}


def listing(members):
    return SimpleNamespace(briefs=lambda: [*map(MemberRow.read, members)], members=lambda only: only)


@pytest.mark.parametrize(
    ("member", "report", "expected"),
    [
        ({}, {}, ("good", "ready", [])),
        ({}, {"state": "starting"}, ("warning", "starting", [])),
        ({}, {"reasons": ["the disk is full"]}, ("warning", "attention", ["the disk is full"])),
        ({"unreachable": "port closed"}, {}, ("warning", "attention", ["port closed"])),
        ({"status": "draining"}, {}, ("off", "draining", [])),
        ({"status": "left"}, {}, ("off", "left", ["its agent was stopped"])),
        ({"status": "dead"}, {}, ("bad", "away", ["no site reaches it: it is off, hangs, or has no network"])),
        ({"status": "dead", "away": "its certificate expired"}, {}, ("bad", "away", ["its certificate expired"])),
    ],
)
def test_a_site_is_shown_with_the_cause_of_its_trouble(member, report, expected) -> None:
    assert health(MemberRow.read({**MEMBER, **member}), report) == expected


def test_a_silent_site_may_come_back() -> None:
    kind, state, causes = health(MemberRow.read({**MEMBER, "status": "suspect"}), {})
    assert (kind, state, len(causes)) == ("warning", "silent", 1)


async def test_reports_arrive_while_somebody_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sites, "PAUSE_S", 0.0)
    asked = asyncio.Queue()

    async def ask(name: str):
        asked.put_nowait(name)
        if name == "paris":
            raise Unreachable("paris does not answer", why="it is off")
        return {"version": "0.2.0", "state": "ready", "power_w": 8.5, "temperature_c": 41.0}

    members = [
        MEMBER,
        {**MEMBER, "site": "bb", "name": "paris"},
        {**MEMBER, "site": "cc", "name": "lyon", "status": "dead"},
    ]
    reports = SiteReports(ask)
    places = {}
    views = SiteViews(listing(members), lambda _: {"aa": (1.0, 2.0)}, reports, lambda: places)
    places = {"south": (48.1, 11.6)}  # as after a reload
    first = views.sites()
    assert first["places"] == {"south": (48.1, 11.6)}
    assert [site["version"] for site in first["sites"]] == [None, None, None]
    assert first["counts"] == {"unknown": 2, "bad": 1}
    assert {await asked.get(), await asked.get()} == {"shop-7", "paris"}
    await asyncio.sleep(0)
    row = views.sites()["sites"][0]
    assert (row["version"], row["power_w"], row["rtt_ms"], row["load"]) == ("0.2.0", 8.5, 12.0, 0.12)
    assert [site["kind"] for site in views.sites()["sites"]] == ["good", "unknown", "bad"]
    assert asked.empty()  # the dead one is not asked, and the others not again
    paris = await views.site("paris")
    assert (paris["report"], paris["problem"]) == (None, "it is off")
    await reports.close()


async def test_hearing_a_site_does_not_change_the_answer_every_second(monkeypatch) -> None:
    async def ask(_):
        return {}

    def shown(now, **changes):
        monkeypatch.setattr(sites, "_now", lambda: now)
        monkeypatch.setattr(sites, "wall_s", lambda: now)
        member.update(changes)
        return views.sites()["sites"][0]

    member, reports = {**MEMBER}, SiteReports(ask)
    views = SiteViews(listing([member]), lambda _: {}, reports, dict)
    assert shown(1000.0)["silent_min"] is None
    first = shown(1001.0, last_heard_at=870.0)
    assert (first["silent_min"], first["last_heard_at"], first["via"]) == (2, None, "hub")
    assert shown(1002.0, last_heard_at=1001.5) == first
    assert shown(1000.0 + sites.HEARD_FRESH_S)["silent_min"] == 0
    dead = shown(1700.0, status="dead")
    assert (dead["silent_min"], dead["last_heard_at"]) == (11, 1001.5)
    await reports.close()


async def test_a_defective_report_does_not_end_the_site(caplog: pytest.LogCaptureFixture) -> None:
    async def ask(_: str):
        raise KeyError("power_w")

    report = await SiteReports(ask).fetch("shop-7")
    assert report.body is None
    assert "KeyError" in caplog.text


async def test_of_a_large_fleet_only_one_page_is_listed_and_asked(monkeypatch) -> None:
    monkeypatch.setattr(sites, "PAUSE_S", 0.0)
    monkeypatch.setattr(sites, "LISTED_MAX", 10)
    asked = set()

    async def ask(name: str):
        asked.add(name)
        return {"reasons": ["the disk is full"] if name == "s01" else []}

    members = [
        {
            **MEMBER,
            "site": f"{n:02}",
            "name": f"s{n:02}",
            "region": "ab"[n % 2],
            "status": "dead" if n == 30 else "alive",
        }
        for n in range(35)
    ]
    reports = SiteReports(ask)
    views = SiteViews(listing(members), lambda _: {}, reports, dict)

    def names(*query, **more):
        return [site["name"] for site in views.sites(*query, **more)["sites"]]

    first = names()
    assert first[:2] == ["s30", "s00"]
    for _ in range(100):
        await asyncio.sleep(0)
    assert asked == set(first[1:])
    found = views.sites()
    assert found["counts"] == {"good": 8, "unknown": 25, "bad": 1, "warning": 1}
    assert [(region["region"], region["sites"]) for region in found["regions"]] == [("a", 18), ("b", 17)]
    assert sorted(name for page in range(4) for name in names(page=page)) == [m["name"] for m in members]
    assert names(page=99) == names(page=3)
    assert names(kind="warning") == ["s01"]
    assert names(SiteFilter("b", find="S3")) == ["s31", "s33"]
    assert names(first=["s34", "s20"])[:3] == ["s34", "s20", "s30"]
    await reports.close()
