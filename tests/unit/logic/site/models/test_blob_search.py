"""Sites find a published file among many members, and no holder serves more than a few of them."""

import heapq
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from agent.foundation.ids import Digest, SiteId
from agent.logic.distribution.fetch_events import NearlyDone, NeedSources
from agent.logic.federation.state.events import FetchBlob
from agent.logic.site.models.blob_search import SOURCES_MAX, BlobSearch, FileSet, LocationHints, count_begun
from agent.logic.site.site_events_and_effects import AddSources, BlobStored, CallEnded, PauseFetch, Submitted
from agent.wire.catalog_documents import Body
from agent.wire.mesh_calls import Have, HaveReply
from tests.unit.logic.site.sites_of_one_cluster import Node, World, a_job, deployment, model

BLOB = Digest(b"b" * 32)
CALL_S = 0.2


class Crowd:
    """The searches of many sites for one blob, which takes ``CALL_S`` to fetch; all share one list of members."""

    def __init__(self, sites: int) -> None:
        self.ids = [SiteId(number.to_bytes(32)) for number in range(sites)]
        record = SimpleNamespace(endpoint=None, is_metered=False, closed=0)
        self.members = {site_id: SimpleNamespace(state="alive", record=record) for site_id in self.ids}
        self.held_at: dict[SiteId, float] = {}
        self.sending_nothing: set[SiteId] = set()
        self.readers, self.contacts = Counter[SiteId](), Counter[SiteId]()
        self.failed: list[SiteId] = []
        self.now, self.rng = 0.0, Random(1)
        self._searches: dict[SiteId, BlobSearch] = {}
        self._due, self._order = [], count()

    def find(self, site: SiteId, leads: LocationHints, after_s: float = 0.0) -> None:
        if site not in self._searches:
            swim = SimpleNamespace(
                members=lambda: self.members,
                record=SimpleNamespace(site=site),
                distance_s=lambda _: None,
                is_metered=False,
            )
            self._searches[site] = BlobSearch(
                swim, SimpleNamespace(issuer_sites=list), self.rng, partial(self._fetch, site), partial(self._ask, site)
            )
        self._after(after_s, partial(self._searches[site].find, BLOB, leads, 1))

    def run(self) -> None:
        while self._due:
            self.now, _, action = heapq.heappop(self._due)
            action()

    def _after(self, seconds: float, action) -> None:
        heapq.heappush(self._due, (self.now + seconds, next(self._order), action))

    def _ask(self, me, site, _endpoint, _message, _timeout_s, then) -> None:
        self.contacts[me] += 1
        ended = CallEnded(0, site, HaveReply((site in self.held_at,)))
        self._after(CALL_S, lambda: then(ended, self.now))

    def _fetch(self, me, effect) -> None:
        self.contacts[me] += len(effect.sources)
        holders = [site for site, _ in effect.sources if site in self.held_at and site not in self.sending_nothing]
        self.readers.update(holders)
        self._after(CALL_S, partial(self._stored if holders else self._failed, me))

    def _stored(self, me) -> None:
        self.held_at[me] = self.now
        self._searches[me].stored(BLOB)

    def _failed(self, me) -> None:
        search = self._searches[me]
        if not search.goes_on(BLOB, self.now):
            self.failed.append(me)
        elif (at := search.wake_at()) < float("inf"):
            self._after(at - self.now, lambda: search.woke(at))


@pytest.mark.slow
def test_a_thousand_sites_fetch_from_each_other_and_few_from_the_origin() -> None:
    crowd = Crowd(1000)
    origin, *others = crowd.ids
    crowd.held_at[origin] = 0.0
    for site in others:
        crowd.find(site, LocationHints((), [origin], fetchers=others), crowd.rng.uniform(0.0, 2.0))
    crowd.run()
    assert len(crowd.held_at) == 1000
    assert crowd.now < 10.0
    assert max(crowd.readers.values()) <= 3 * SOURCES_MAX
    assert max(crowd.contacts.values()) <= 2 * SOURCES_MAX


def test_the_last_site_of_the_line_turns_to_the_origin_if_those_in_front_never_fetch() -> None:
    crowd = Crowd(1000)
    origin, *others = crowd.ids
    crowd.held_at[origin] = 0.0
    crowd.find(others[-1], LocationHints((), [origin], fetchers=others))
    crowd.run()
    assert crowd.held_at[others[-1]] < 10.0


@pytest.mark.parametrize("holder", [1, 500, 998])
def test_the_only_holder_is_found_in_one_search_although_the_origin_is_dead(holder: int) -> None:
    crowd = Crowd(1000)
    crowd.members[crowd.ids[0]].state = "dead"
    crowd.held_at[crowd.ids[holder]] = 0.0
    crowd.find(crowd.ids[-1], LocationHints((), crowd.ids[:1]))
    crowd.run()
    assert crowd.ids[-1] in crowd.held_at
    assert not crowd.failed


def test_sites_that_all_want_a_file_without_origin_divide_the_members_among_them() -> None:
    crowd = Crowd(300)
    holder = crowd.ids[123]
    crowd.held_at[holder] = 0.0
    others = [site_id for site_id in crowd.ids if site_id != holder]
    for site in others:
        crowd.find(site, LocationHints((), fetchers=others))
    crowd.run()
    assert len(crowd.held_at) > 1
    assert max(crowd.contacts.values()) <= SOURCES_MAX


def test_later_searches_for_a_lost_file_ask_few_members_and_other_ones_each_time() -> None:
    crowd = Crowd(200)
    me = crowd.ids[0]
    crowd.find(me, LocationHints(()))
    crowd.run()
    assert crowd.failed == [me]
    crowd.held_at[crowd.ids[150]] = 0.0
    for _ in range(200 // SOURCES_MAX + 1):
        crowd.contacts.clear()
        crowd.find(me, LocationHints(()))
        crowd.run()
        assert crowd.contacts[me] <= SOURCES_MAX + 1
    assert me in crowd.held_at


def test_a_holder_that_answers_but_sends_nothing_does_not_hide_another() -> None:
    crowd = Crowd(100)
    origin, me = crowd.ids[:2]
    crowd.held_at |= {origin: 0.0, crowd.ids[50]: 0.0}
    crowd.sending_nothing.add(origin)
    for _ in range(100 // SOURCES_MAX + 2):
        crowd.find(me, LocationHints((), [origin]))
        crowd.run()
    assert me in crowd.held_at


@pytest.mark.parametrize("has_wired_holder", [True, False])
def test_a_metered_holder_ends_a_search_only_if_no_other_site_has_the_file(has_wired_holder):
    crowd = Crowd(40)
    metered, wired, me = crowd.ids[0], crowd.ids[30], crowd.ids[39]
    crowd.members[metered].record = SimpleNamespace(endpoint=None, is_metered=True, closed=0)
    crowd.held_at |= dict.fromkeys([metered, wired] if has_wired_holder else [metered], 0.0)
    crowd.find(me, LocationHints(()))
    crowd.run()
    assert me in crowd.held_at
    assert crowd.readers[wired] == has_wired_holder


def large_search(crowd, me):
    """A search for large files, and the list of its effects."""
    record, effects = SimpleNamespace(site=me, endpoint=None, is_metered=False, closed=0, coordinate=b""), []
    others = {site: SimpleNamespace(state="alive", record=record) for site in crowd.ids if site != me}
    swim = SimpleNamespace(members=lambda: others, record=record, distance_s=lambda _: None, is_metered=False)
    identities = SimpleNamespace(issuer_sites=list, get=lambda _: None)
    return BlobSearch(swim, identities, crowd.rng, effects.append, None), effects


def test_shards_are_fetched_two_at_a_time_in_their_order_and_hold_up_no_other_file():
    crowd = Crowd(40)
    origin, *others = crowd.ids
    search, effects = large_search(crowd, others[0])
    shards = [Digest(bytes([number]) * 32) for number in range(100)]
    for shard in shards:
        search.find(shard, LocationHints((), [origin], fetchers=others, file_set=FileSet(b"m", 100, 1 << 37)), 1 << 38)
    search.find(Digest(b"\xff" * 32), LocationHints((), [origin]), 1)
    assert effects.pop().bytes_max == 1
    for done, shard in enumerate(shards):
        assert [effect.digest for effect in effects] == shards[: done + 2]
        search.noticed(shard, NearlyDone(), 0.0)
        assert [effect.digest for effect in effects] == shards[: done + 3]
        search.stored(shard)


def test_a_site_reads_nobody_of_a_later_wave():
    crowd = Crowd(100)
    origin, *others = crowd.ids
    waves = [others[:1], others[1:30], others[30:]]
    search, effects = large_search(crowd, others[20])
    search.find(BLOB, LocationHints((), [origin], fetchers=others, begun=count_begun(waves, others[20])), 1 << 30)
    assert {site for site, _ in effects[0].sources} <= set(others[:30])


def test_a_dry_fetch_gets_other_neighbors_and_at_last_the_origin():
    crowd = Crowd(100)
    origin, *others = crowd.ids
    search, effects = large_search(crowd, others[20])
    search.find(BLOB, LocationHints((), [origin], fetchers=others), 1 << 30)
    first = {site for site, _ in effects.pop().sources}
    for site in first:
        search._swim.members()[site].state = "dead"
    for dry_spells in (1, 2):
        search.noticed(BLOB, NeedSources(dry_spells), 3.0 * dry_spells)
    assert all(isinstance(effect, AddSources) for effect in effects)
    neighbors, later = ({site for site, _ in effect.fetch.sources} for effect in effects)
    assert neighbors
    assert neighbors.isdisjoint({origin, *first})
    assert origin in later


# --- whole sites ---------------------------------------------------------------------------------
def tell(world: World, nodes: list[Node], *bodies: Body) -> None:
    documents = tuple(map(world.keys.document, bodies))
    for node in nodes:
        world.feed(node, Submitted(0, documents))


def asked_if_held(node: Node) -> set[SiteId]:
    return {ask.site for ask in node.asked if isinstance(ask.message, Have)}


@pytest.mark.slow
def test_whole_sites_fetch_from_the_named_origin_or_search_within_the_label() -> None:
    world = World()
    nodes = world.fleet(*["DE"] * 20, *["US"] * 6)
    origin, holder, target = nodes[-1], nodes[7], nodes[11]
    abroad = {node.site.me for node in nodes[20:]}

    named = replace(model(name="named", residency=("DE",)), origin=origin.site.me)
    world.feed(origin, BlobStored(named.manifest))
    tell(world, [target], named, deployment(name="named", sites=("site-12",)))
    assert [[site for site, _ in fetch.sources] for fetch in target.fetched] == [[origin.site.me]]
    assert not asked_if_held(target)

    older = model(name="older", residency=("DE",))
    world.feed(holder, BlobStored(older.manifest))
    tell(world, [target], older, deployment(name="older", sites=("site-12",)))
    assert older.manifest in target.site.held
    assert asked_if_held(target) & abroad <= {origin.site.me}, "only where models were pushed"

    code = Digest(b"c" * 32)
    world.feed(origin, BlobStored(code))
    job = replace(a_job("j-12345678", holder.site.me), code=code, origin=origin.site.me)
    tell(world, [target], job)
    world.run(3.0)
    assert code in target.site.held


def test_a_fetch_finds_the_wired_origin_among_metered_holders_and_pauses_when_its_hours_end():
    crowd, effects = Crowd(40), []
    me, origin, *holders = crowd.ids
    for site in holders:
        crowd.members[site].record = SimpleNamespace(endpoint=None, is_metered=True, closed=0)
    swim = SimpleNamespace(
        members=lambda: crowd.members, record=SimpleNamespace(site=me), distance_s=lambda _: None, is_metered=True
    )
    search = BlobSearch(swim, SimpleNamespace(issuer_sites=list), crowd.rng, effects.append, None)
    search.find(BLOB, LocationHints((), [origin], lambda: holders), 1, must_pause=lambda now: now >= 60)
    fetch = effects.pop()
    assert [site for site, _ in fetch.sources if site not in fetch.metered] == [origin]
    while not effects:
        search.woke(now := search.wake_at())
    assert (now, effects) == (60, [PauseFetch(BLOB)])
    assert not search.goes_on(BLOB, now)


def test_a_metered_site_fetches_the_code_of_a_job_at_once_and_its_base_at_night():
    world, clock = World(), SimpleNamespace(hour=12)
    hub = world.add()
    shop = world.add(transfer_hours="22:00-06:00", second_of_day=lambda *_: clock.hour * 3600)
    world.meet(shop, hub)
    job = replace(a_job("j-12345678", hub.site.me), code=b"c" * 32, base=BLOB)
    led = replace(a_job("j-87654321", shop.site.me), code=job.code, base=b"l" * 32)
    tell(world, [shop], job, led)

    def is_fetched(digest, submitted):
        shop.site.site_blobs.fetch_for_job(FetchBlob(digest, (), 100, submitted), world.now)
        return digest in shop.site.site_blobs.search._searches

    assert [is_fetched(job.code, job), is_fetched(BLOB, job), is_fetched(led.base, led)] == [True, False, True]
    clock.hour = 23
    assert is_fetched(BLOB, job)
