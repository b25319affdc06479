"""One search serves several orders, and every store treats other spellings alike."""

import math

import pytest

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.workers.fleet_forgetting import FleetForgetting
from agent.features.streams.workers.person_search import PersonSearch
from agent.wire.erasure_messages import SearchTerms
from tests.unit.features.learning.workers.test_forgetting import forget, visit
from tests.unit.features.learning.workers.test_pending_feedback import Site


def erase(site, *keys, until=None, **terms):
    until = until or [math.inf] * len(keys)
    forgetting = FleetForgetting([site.collector], site.recent, keys, until, SearchTerms("visits", **terms))
    return forgetting.run(wall_s(), is_trial=False)


async def test_rows_from_after_the_time_of_a_key_stay_and_are_no_obstacle(tmp_path):
    site = Site(tmp_path, person="patient", samples_per_day=1_000_000)
    await visit(site, "batch", *({"patient": name, "age": 1} for name in ("Müller", "Mueller", "Bert")))
    await visit(site, "keyless", {"age": 2})
    before = min(sample.at for sample in site.store.samples()) - 1
    report = await erase(site, "Müller", until=[before])
    assert (report["unsearchable"], report["persons"][0]["similar"], site.store.count) == ([], [], 4)
    report = await erase(site, "Müller", "Bert", until=[before, math.inf], similar="erase")
    assert ([person["erased"].total() for person in report["persons"]], site.store.count) == ([0, 1], 3)


async def test_rows_that_a_wrong_clock_has_dated_ahead_are_erased(tmp_path):
    site = Site(tmp_path, person="patient", samples_per_day=1_000_000)
    site.store.add(Sample("ahead", wall_s() + 86_400, "random", cells={"patient": "Anna"}))
    await erase(site, "Anna", until=[wall_s() + 3600])
    assert site.store.count == 0


async def test_each_key_gets_its_own_count_and_rows_without_a_key_are_reported(tmp_path):
    site = Site(tmp_path, person="patient", samples_per_day=1_000_000)
    await visit(site, "batch", *({"patient": name, "age": 1} for name in ("Anna", "Bert", "Anna", "Cleo")))
    await visit(site, "keyless", {"age": 2})
    report = await erase(site, "anna", "Bert", "Dora")
    assert [person["erased"].total() for person in report["persons"]] == [2, 1, 0]
    assert (report["unsearchable"], site.has(b"Anna"), site.store.count) == ([site.collector.name], False, 2)
    assert ((await erase(site, "Dora", unsearchable=True))["unsearchable"], site.store.count) == ([], 1)


@pytest.mark.parametrize(
    ("key", "stored"),
    [
        ("MRN8", "MRN-008"),
        ("Mueller", "Müller"),
        ("Cœur", "Coeur"),
        ("Lukasz", "Łukasz"),
        ("Anna Roth", "Roth, Anna"),
        ("123456789", "123-45-6789"),
    ],
)
async def test_another_spelling_is_reported_until_the_officer_decides(tmp_path, key, stored):
    site = Site(tmp_path, person="patient", samples_per_day=1_000_000)
    await visit(site, "batch", {"patient": stored, "age": 1}, {"patient": "MRN-080", "age": 2})
    assert (await forget(site, person=key))["similar"] == 1
    assert (await erase(site, key))["persons"][0]["similar"] == [site.collector.name]
    assert ((await erase(site, key, similar="keep"))["persons"][0]["similar"], site.store.count) == ([], 2)
    await erase(site, key, similar="erase")
    assert [sample.keys.persons for sample in site.store.samples()] == [["MRN-080"]]
    for event in ({"answer": {"patient": stored}}, {"file": f"scan_{stored}.png"}):
        for similar, verdict in (("", None), ("keep", False), ("erase", True)):
            search = PersonSearch([key], "patient", {"similar": similar, "unsearchable": True})
            assert search.names_person(event) is verdict
