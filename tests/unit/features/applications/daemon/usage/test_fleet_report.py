"""Reports over the real stores of several sites, of which some fail."""

import math
from dataclasses import replace
from datetime import UTC
from functools import partial
from types import SimpleNamespace

import pytest

from agent.daemon.api.data_provenance import answering
from agent.features.applications.daemon.limits import recount
from agent.features.applications.daemon.usage import fleet_report, site_usage
from agent.features.applications.daemon.usage.fleet_report import FleetUsage
from agent.features.applications.daemon.usage.site_usage import SiteUsage, pack_json
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.limits.coordinator import Coordinator
from agent.features.applications.logic.usage import sums
from agent.features.applications.logic.usage.departures import FOR_GOOD, make_mark
from agent.features.applications.logic.usage.gaps import make_gap
from agent.features.applications.logic.usage.query import read_query
from agent.foundation.errors import TooOld, Unreachable, UsageError, Withheld
from agent.logic.serving.error_responses import TooLarge
from agent.logic.training.origin_policy import OPERATOR, Recipient
from agent.wire.limit_messages import Limit
from agent.wire.questions import USAGE_LEDGERS, USAGE_SUMS
from agent.wire.usage_records import Gap, UsageSumsRequest
from tests.unit.usage_samples import NOW, ONE, draft, key, site_id


class Sites:
    def __init__(self, folder):
        self.usage = {name: SiteUsage(folder / name) for name in ("hub", "tower")}
        self.names = {site_id(name): name for name in self.usage}
        self.errors = {}

    async def ask(self, name, question, arguments):
        if (name, question) in self.errors:
            raise self.errors[name, question]
        usage = self.usage[name]
        with answering(Recipient("elsewhere", "DE")):
            return await (usage.list_ledgers if question is USAGE_LEDGERS else usage.sum_ledgers)(arguments)

    async def report(self):
        return await FleetUsage(self, lambda: self.names, dict, lambda _: "DE").report(read_query({}, NOW))


@pytest.fixture
async def sites(tmp_path, monkeypatch):
    """The tower has had two requests, and the hub has a copy of the first."""
    monkeypatch.setattr(site_usage, "wall_s", lambda: NOW)
    sites = Sites(tmp_path)
    hub, tower = sites.usage.values()
    tower.note(draft("tower"), key(), ONE)
    await tower.write()
    part = await tower.use(lambda store: store.read_part(store.list_heads()[0].ledger.id, 0))
    await hub.use(partial(UsageStore.merge, parts=[part]))
    tower.note(draft("tower"), key(), ONE)
    yield sites
    for usage in (hub, tower):
        await usage.use(UsageStore.close)


def summary(report):
    return sum(row["requests"] for row in report["rows"]), report["is_complete"]


async def test_the_latest_copy_counts_once_also_after_a_rename(sites):
    sites.names[site_id("tower")] = "mast"
    sites.usage["mast"] = sites.usage.pop("tower")
    report = await sites.report()
    assert (summary(report), report["copied_until"]) == ((2, True), {})


async def test_each_retired_site_is_listed_by_its_last_name(sites):
    sites.usage["hub"].note(draft("pole"), key(), ONE)
    fleet = FleetUsage(sites, lambda: {site_id("hub"): "hub"}, dict, lambda _: "DE", lambda _: "hub")
    report = await fleet.report(read_query({}, NOW))
    assert set(report["copied_until"]) == {"hub (replaced)", "hub (replaced 2)"}


@pytest.mark.parametrize(
    ("question", "error", "reason"),
    [(USAGE_LEDGERS, TooOld("older"), "too_old"), (USAGE_SUMS, Unreachable("lost"), "silent")],
)
async def test_a_site_that_fails_at_either_step_is_named_and_its_copy_counts(sites, question, error, reason):
    sites.errors["tower", question] = error
    report = await sites.report()
    assert summary(report) == (1, False)
    assert [(group["reason"], group["sites"]) for group in report["unanswered"]] == [(reason, ["tower"])]


async def test_a_retired_site_is_reported_from_its_copy(sites):
    del sites.names[site_id("tower")]
    report = await sites.report()
    assert (summary(report), report["copied_until"]) == ((1, True), {"tower": NOW})


DAY_S = 86_400


@pytest.mark.parametrize(
    ("gone_at", "marks", "days", "is_complete"),
    [
        (NOW + 60, {}, {}, False),
        (NOW + 60, {"handed over": NOW + 300}, {}, True),
        (NOW + 900, {"handed over": NOW + 300}, {}, False),
        (NOW + 60, {}, {"since": "2026-11-11"}, True),
        (NOW + 60, {}, {"month": "2026-09"}, True),
        (NOW + 2 * DAY_S, {}, {"since": "2026-11-11"}, False),
        (math.inf, {}, {"since": "2026-11-11"}, False),
        (math.inf, {"replaced": NOW + 60}, {}, False),
        (math.inf, {"replaced": NOW + 60}, {"since": "2026-11-11"}, True),
        (math.inf, {"replaced": NOW + 60, "handed over": FOR_GOOD}, {}, True),
    ],
)
async def test_a_former_site_leaves_the_days_incomplete_that_it_has_not_handed_over(
    sites, monkeypatch, gone_at, marks, days, is_complete
):
    monkeypatch.setattr(site_usage, "wall_s", lambda: NOW + 3 * DAY_S)
    tower = site_id("tower")
    parts = [make_mark(tower, mark, at) for mark, at in marks.items()]
    await sites.usage["hub"].use(partial(UsageStore.merge, parts=parts))
    fleet = FleetUsage(
        sites, lambda: {site_id("hub"): "hub"}, dict, lambda _: "DE", lambda _: "tower", lambda: {tower: gone_at}
    )
    report = await fleet.report(read_query(days, NOW + 3 * DAY_S))
    assert report["is_complete"] == is_complete
    assert is_complete or "without handing over" in report["problems"]["tower"]


async def test_pages_of_ledgers_and_sums_add_up_and_too_many_rows_are_refused(sites, monkeypatch):
    monkeypatch.setattr(site_usage, "LEDGERS_MAX", 2)
    monkeypatch.setattr(fleet_report, "LEDGERS_MAX", 2)
    monkeypatch.setattr(sums, "ROWS_MAX", 3)
    for number in range(35):
        sites.usage["hub"].note(draft(labels=(("DE", f"X{number % 5}"),)), key(f"app-{number % 7}"), ONE)
    assert [row["requests"] for row in (await sites.report())["rows"]] == [5] * 7 + [2]
    monkeypatch.setattr(fleet_report, "REPORT_ROWS_MAX", 5)
    with pytest.raises(TooLarge):
        await sites.report()


@pytest.mark.parametrize("restriction", [{"labels": (("FR",),)}, {"has_floor": True}])
async def test_a_restricted_ledger_is_withheld_even_from_a_site_that_knows_its_id(sites, restriction):
    sites.usage["hub"].note(draft(**restriction), key(), ONE)
    assert summary(await sites.report()) == (2, False)
    ids = tuple(head.ledger.id for head in await sites.usage["hub"].use(UsageStore.list_heads))
    with pytest.raises(Withheld):
        await sites.ask("hub", USAGE_SUMS, pack_json(UsageSumsRequest((), ids)))


async def test_after_damage_the_copy_and_new_requests_count_and_the_report_says_so(sites, tmp_path):
    await sites.usage["tower"].use(UsageStore.close)
    (tmp_path / "tower").write_bytes(b"no database" * 999)
    report = await sites.report()
    assert summary(report) == (2, False)
    assert "damaged" in report["problems"]["tower"]


async def test_usage_that_the_disk_refuses_is_a_problem_and_is_written_later(sites):
    tower = sites.usage["tower"]
    await tower.use(lambda store: store._database.execute("PRAGMA query_only = ON").close())
    assert summary(await sites.report()) == (1, False)
    assert [finding.severity for finding in tower.check()] == ["problem"]
    assert summary(await sites.report()) == (2, True)
    assert not list(tower.check())


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("late_s", [0, 60])
async def test_a_report_that_begins_before_a_sites_upgrade_is_incomplete(sites, late_s, is_retired):
    gap = make_gap(site_id("tower"), "tower", Gap(read_query({}, NOW).start + late_s, 2))
    await sites.usage["hub"].use(partial(UsageStore.merge, parts=[gap]))
    if is_retired:
        del sites.names[site_id("tower")]
    report = await sites.report()
    assert report["is_complete"] == (not late_s)
    assert not late_s or "until 2026-11-01 00:01" in report["problems"]["tower"]


async def test_withheld_usage_puts_only_the_quota_of_its_own_application_in_doubt(sites, monkeypatch):
    monkeypatch.setattr(recount, "wall_s", lambda: NOW)
    sites.usage["tower"].note(draft("tower", labels=(("FR",),)), key("clinic"), ONE)
    limits = {name: {Limit.REQUESTS_PER_DAY: 9} for name in ("shop", "clinic")}
    coordinator = Coordinator()
    coordinator.configure(limits, dict.fromkeys(limits, UTC), limits)
    fleet = FleetUsage(sites, lambda: sites.names, dict, lambda _: "DE")
    counter = recount.Recount(None, coordinator, SimpleNamespace(warn_outdated=lambda: None), fleet)
    await counter._recount(counter._take_due())
    assert [name for name in limits if counter.is_complete(name)] == ["shop"]


PLACES = {"berlin": "DE", "bonn": "DE", "paris": "FR", "ohio": "US"}


class SitesAbroad:
    def __init__(self, folder):
        self.usage = {name: SiteUsage(folder / name) for name in PLACES}
        self.places = {site_id(name): place for name, place in PLACES.items()}

    async def count(self, name, application, label=(), *, has_floor=False):
        """Count a request, and copy it wherever it may go."""
        ledger = draft(name, labels=(label,) if label else (), has_floor=has_floor)
        self.usage[name].note(replace(ledger, jurisdiction=PLACES[name]), key(application), ONE)
        await self.usage[name].write()
        part = await self.usage[name].use(lambda store: store.read_part(store.list_heads()[-1].ledger.id, 0))
        for other, place in PLACES.items():
            if place in label:
                await self.usage[other].use(partial(UsageStore.merge, parts=[part]))

    async def ask(self, name, question, arguments):
        usage = self.usage[name]
        recipient = Recipient("elsewhere", self.places[self.asker], site=self.asker)
        with answering(OPERATOR if site_id(name) == self.asker else recipient):
            return await (usage.list_ledgers if question is USAGE_LEDGERS else usage.sum_ledgers)(arguments)

    async def report(self, asker, retired="", **parameters):
        self.asker = site_id(asker)
        names = {site_id(name): name for name in (asker, *PLACES) if name != retired}
        return await FleetUsage(self, lambda: names, dict, self.places.get).report(read_query(parameters, NOW))


@pytest.fixture
async def abroad(tmp_path, monkeypatch):
    monkeypatch.setattr(site_usage, "wall_s", lambda: NOW)
    sites = SitesAbroad(tmp_path)
    yield sites
    for usage in sites.usage.values():
        await usage.use(UsageStore.close)


@pytest.mark.parametrize("retired", ["", "bonn"])
@pytest.mark.parametrize("site", ["berlin", "paris", "ohio"])
async def test_the_notes_lead_to_parts_that_have_each_request_once(abroad, site, retired):
    allowed = {}
    for name in PLACES:
        for label in [("DE",), ("FR",), ("DE", "FR"), ("FR", "US")]:
            application = "-".join((name, *label))
            await abroad.count(name, application, label)
            allowed[application] = {name, *(other for other in PLACES if PLACES[other] in label)}
    await abroad.count("ohio", "free")
    await abroad.count("paris", "floor", has_floor=True)
    await abroad.count("berlin", "nowhere", ("JP",))
    allowed |= {"free": set(PLACES), "floor": {"paris"}, "nowhere": {"berlin"}}

    billed = []
    earlier = ""
    for _ in PLACES:
        report = await abroad.report(site, retired, withheld_from=earlier)
        assert all(site in allowed[row["application"]] and row["requests"] == 1 for row in report["rows"])
        billed += [row["application"] for row in report["rows"]]
        if report["is_complete"]:
            break
        *_, site, _, _, earlier = report["unanswered"][0]["why"].split()
    assert report["is_complete"]
    assert sorted(billed) == sorted(allowed)


async def test_a_site_gets_its_own_usage_back_until_it_moves(abroad):
    await abroad.count("paris", "shop", ("DE",))
    assert summary(await abroad.report("paris")) == (1, True)
    await abroad.usage["paris"].use(lambda store: store.keep_only(lambda _: False))
    assert summary(await abroad.report("paris")) == (1, True)
    abroad.places[site_id("paris")] = "US"
    assert summary(await abroad.report("paris")) == (0, False)
    assert summary(await abroad.report("berlin", withheld_from="paris")) == (1, True)


async def test_a_misspelt_site_is_refused_because_its_part_would_count_twice(abroad):
    with pytest.raises(UsageError, match="no site is called 'berln'"):
        await abroad.report("paris", withheld_from="berln")


async def test_a_site_finds_out_that_it_has_the_last_copy_of_another_sites_usage(abroad):
    await abroad.count("paris", "shop", ("DE", "FR"))
    abroad.asker = site_id("berlin")
    fleet = FleetUsage(abroad, lambda: {site_id(name): name for name in PLACES}, dict, abroad.places.get)
    heads = await abroad.usage["berlin"].use(UsageStore.list_heads)
    for name in ("paris", "bonn"):
        assert await fleet.is_kept_elsewhere(heads, NOW)
        await abroad.usage[name].use(lambda store: store.keep_only(lambda _: False))
    assert not await fleet.is_kept_elsewhere(heads, NOW)


async def test_a_receipt_names_no_application_or_model_and_still_shows_a_loss(abroad, tmp_path):
    berlin = abroad.usage["berlin"]
    berlin.note(draft("berlin", labels=(("DE",),)), key("clinic"), ONE)
    await berlin.write()
    (receipt,) = (head for head in await berlin.use(UsageStore.list_heads) if head.ledger.receipt_for)
    part = await berlin.use(lambda store: store.read_part(receipt.ledger.id, 0))
    await abroad.usage["ohio"].use(partial(UsageStore.merge, parts=[part]))
    await abroad.usage["ohio"].use(UsageStore.close)
    assert not any(name in (tmp_path / "ohio").read_bytes() for name in (b"clinic", b"chat"))
    assert (await abroad.report("ohio", application="shop"))["is_complete"]
    assert "no responding site has a copy" in (await abroad.report("ohio", retired="berlin"))["problems"]["berlin"]
