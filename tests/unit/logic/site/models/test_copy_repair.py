"""Whole site machines keep two copies of the files of each model in use."""

from dataclasses import replace

import pytest

from agent.daemon.core.findings import Audience
from agent.daemon.models.file_copies import check_copies
from agent.daemon.models.health import check_sites_of_models
from agent.logic.membership.settings import Settings
from agent.logic.site.site_events_and_effects import BlobDamaged, BlobFailed, BlobsFull, BlobStored, FetchBlob
from agent.wire.capability_levels import Capability
from agent.wire.mesh_calls import Declined, Have
from agent.wire.spare_messages import FilesLost, SpareRequest
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model, remembered

MODEL = model()


@pytest.fixture
def world():
    return World()


def push(world, version=MODEL, **terms):
    """Push a model at the first site, which alone serves it."""
    for digest in version.blobs:
        world.feed(world.nodes[0], BlobStored(digest))
    only_first = deployment(version.version, version.name, ("site-1",))
    assert not any(world.submit(world.nodes[0], version, replace(only_first, **terms)))
    world.run(15)


def join(world, **options):
    node = world.add(**options)
    world.meet(node, world.nodes[0])
    return node


def holders(world, version=MODEL):
    return [node for node in world.nodes if node.site.me not in world.down and node.site.held >= {*version.blobs}]


def alerts(world):
    running = (node for node in world.nodes if node.site.me not in world.down)
    findings = (finding for node in running for finding in check_copies(node.site, world.now))
    return " ".join(found.evidence for found in findings if found.needs_attention and Audience.ALERTS in found.readers)


def calls(world):
    return [
        ask for node in world.nodes for ask in node.asked if isinstance(ask.message, Have | SpareRequest | FilesLost)
    ]


def fail_fetches(world, monkeypatch, failing):
    carry_out = world._carry_out

    def with_full_disk(node, effect):
        if node in failing and isinstance(effect, FetchBlob):
            world._queue.append((node, BlobFailed(effect.digest, "the disk is full")))
        else:
            carry_out(node, effect)

    monkeypatch.setattr(world, "_carry_out", with_full_disk)


@pytest.mark.parametrize("sites", [2, 5, 24])
def test_a_model_at_one_site_gets_exactly_one_more_copy_and_then_costs_no_calls(world, sites):
    world.fleet(*["DE"] * sites)
    version = replace(MODEL, weights=b"w" * 32)
    push(world, version)
    _, keeper = holders(world, version)
    assert not keeper.loaded
    world.run(5)
    before = calls(world)
    world.run(200 / sites)
    assert calls(world) == before
    assert len(before) < 12
    assert not alerts(world)


def test_the_doctor_of_any_site_names_a_model_whose_sites_are_all_off(world):
    first, other, _ = world.fleet("FR", "DE", "DE")
    push(world)
    assert not [*check_sites_of_models(other.site)]
    world.down.add(first.site.me)
    world.run(60)
    (finding,) = check_sites_of_models(other.site)
    assert (finding.severity, finding.evidence) == ("problem", "m:1 is deployed only to sites that are off: site-1")
    world.submit(other, deployment(sites=("site-1", "site-2")))
    assert not [*check_sites_of_models(other.site)]


@pytest.mark.parametrize("lost", [0, 1])
def test_copies_are_repaired_until_one_site_is_left_which_warns(world, lost):
    world.fleet(*["DE"] * 4)
    push(world)
    for _ in range(3):
        assert len(holders(world)) == 2
        assert not alerts(world)
        world.down.add(holders(world)[lost].site.me)
        world.run(90)
    assert f"site-{holders(world)[0].number} has the last copy of m:1" in alerts(world)


def test_a_model_that_is_not_deployed_is_not_copied(world):
    world.fleet("DE", "DE")
    push(world, is_active=False)
    assert not calls(world)


def test_a_single_site_has_no_finding(world):
    node = world.add()
    push(world)
    assert not list(check_copies(node.site, world.now))


@pytest.mark.parametrize(("residency", "jurisdictions"), [(("DE",), ()), ((), ("DE",)), ((), ()), (("DE", "FR"), ())])
def test_a_copy_waits_for_a_site_in_the_right_jurisdiction(world, residency, jurisdictions):
    first, abroad = world.fleet("DE", "FR")
    push(world, model(residency=residency), jurisdictions=jurisdictions)
    assert "site-1 has the last copy of m:1" in alerts(world)
    reply = abroad.site.site_blobs.copy_repair.answer(first.site.me, SpareRequest("m", "1"), world.now)
    assert isinstance(reply, Declined)
    world.run(120)
    domestic = join(world)
    world.run(12)
    assert holders(world) == [first, domestic]
    assert domestic.site.labels[MODEL.manifest] == residency
    assert not alerts(world)


def test_a_copy_goes_to_the_jurisdiction_of_a_serving_site_that_is_off(world):
    first, _, served_at, beside = world.fleet("DE", "DE", "FR", "FR")
    world.down.add(served_at.site.me)
    world.run(60)
    push(world, sites=("site-3",))
    assert holders(world) == [first, beside]


def test_without_a_serving_site_a_copy_stays_in_the_country_of_its_holder(world):
    first, abroad = world.fleet("DE", "FR")
    push(world, sites=("gone",))
    reply = abroad.site.site_blobs.copy_repair.answer(first.site.me, SpareRequest("m", "1"), world.now)
    assert isinstance(reply, Declined)
    domestic = join(world)
    world.run(60)
    assert holders(world) == [first, domestic]


def test_a_copy_from_before_stays_abroad_but_is_not_made_again(world):
    first, abroad = world.fleet("DE", "FR")
    world.feed(abroad, BlobStored(MODEL.manifest))
    push(world)
    assert (holders(world), alerts(world)) == ([first, abroad], "")
    world.add(again=abroad, stored=replace(remembered(abroad), blobs=frozenset()))
    world.run(60)
    assert holders(world) == [first]
    assert "site-1 has the last copy of m:1" in alerts(world)


def test_the_file_of_a_smoke_test_goes_where_the_model_goes(world):
    first, server, abroad = world.fleet("DE", "DE", "FR")
    version = replace(model(residency=("DE",)), golden="file:" + "ab" * 32)
    push(world, version, sites=())
    assert holders(world, version) == [first, server]
    assert server.site.labels[version.smoke_test_file] == ("DE",)
    assert not abroad.site.held
    assert not any(world.submit(first, replace(version, golden=""))), "a version's test may change"


def test_a_metered_site_is_not_asked_for_a_spare_copy(world):
    world.add()
    join(world, swim_settings=Settings.metered())
    push(world)
    world.run(100)
    assert not calls(world)
    assert "last copy" in alerts(world)


def test_a_metered_site_hands_out_its_copy_in_its_hours_for_transfers(world):
    began_s = []
    first = world.add(
        swim_settings=Settings.metered(),
        transfer_hours="00:02-06:00",
        second_of_day=lambda wall_s, _: wall_s - began_s[0] if began_s else 0.0,
    )
    began_s.append(first.site.wall_s(world.now))
    second = join(world)
    push(world)
    world.run(90)
    assert holders(world) == [first]
    assert "waits for 00:02-06:00" in alerts(world)
    world.run(25)
    assert holders(world) == [first, second]


def test_spare_copies_together_stay_within_their_share_of_the_disk(world):
    world.add()
    join(world, spare_bytes=15)
    push(world)
    push(world, model(name="other"))
    assert alerts(world) == "site-1 has the last copy of other:1 (site-2 takes none: it has no room for a spare copy)"


@pytest.mark.parametrize("able", [1, 2, 3])
def test_sites_that_cannot_fetch_the_files_are_passed_over(world, monkeypatch, able):
    nodes = world.fleet(*["DE"] * 4)
    fail_fetches(world, monkeypatch, [node for node in nodes if node is not nodes[able]])
    push(world)
    assert holders(world) == [nodes[0], nodes[able]]


@pytest.mark.parametrize("sites", [("site-1",), ()])
def test_a_damaged_copy_does_not_count_even_if_its_site_still_serves(world, monkeypatch, sites):
    _, second = world.fleet("DE", "DE")
    push(world, sites=sites)
    fail_fetches(world, monkeypatch, [second])
    world.feed(second, BlobDamaged(MODEL.manifest))
    world.run(15)
    assert "the disk is full" in alerts(world)


def test_a_keeper_that_restarts_without_its_files_gets_them_again(world):
    _, keeper = world.fleet("DE", "DE")
    push(world)
    world.add(again=keeper, stored=replace(remembered(keeper), blobs=frozenset()))
    world.run(15)
    assert len(holders(world)) == 2


def test_a_spare_copy_makes_room_for_the_own_work_of_its_site_and_moves_on(world):
    world.fleet("DE", "DE", "DE")
    push(world)
    keeper = holders(world)[1]
    world.feed(keeper, BlobsFull())
    world.run(15)
    assert len(holders(world)) == 2
    assert keeper not in holders(world)


def test_a_spare_copy_that_has_become_the_last_one_stays_on_a_full_disk(world):
    first, keeper = world.fleet("DE", "DE")
    push(world)
    world.down.add(first.site.me)
    world.feed(keeper, BlobsFull())
    world.run(5)
    assert holders(world) == [keeper]


def test_the_model_of_an_older_site_is_copied_without_calls_that_it_does_not_know(world, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("agent.logic.site.site.OWN_LEVEL", int(Capability.APPLICATIONS))
        older = world.add()
    monkeypatch.setattr(older.site.site_blobs.copy_repair, "_list_in_use", dict)
    for _ in range(3):
        join(world)
    push(world)
    world.run(15)
    assert len(holders(world)) == 2
    assert {type(ask.message) for ask in calls(world) if ask.site == older.site.me} == {Have}
    assert not alerts(world)
