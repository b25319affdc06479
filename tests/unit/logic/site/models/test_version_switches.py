"""Sites whose one GPU holds one version at a time, and where loads and last answers take long."""

from dataclasses import replace
from random import Random

import pytest

from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import RoutingRequest, evaluate_local, resolve
from agent.logic.routing.view import View
from agent.logic.site.gateway_view import view_of
from agent.logic.site.models import version_switches
from agent.logic.site.models.switch_turns import NEWS_S, PATIENCE_S, Peer, SwitchTurn
from agent.logic.site.site_events_and_effects import LoadModel, ModelFailed, ModelReady, UnloadModel
from agent.wire.catalog_documents import Rollout
from agent.wire.gateway_control_messages import BEING_LOADED, base_key, model_key
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.placement_messages import DemandCounted, ModelCounts, NoHostFound
from tests.unit.logic.site.adapter_fleet import adapter
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

LOAD_S, DRAIN_S = 12, 5
SWITCH_S = 2 * NEWS_S + DRAIN_S + LOAD_S + 8
ABILITIES = SiteResources(accelerators=1, memory_bytes=16 << 30, engines=frozenset({"vllm"}))
ADAPTER_KEYS = {model_key("tuned", version) for version in ("a1", "a2")} | {model_key("unmoved", "o1")}
WAVES = Rollout("1", 1, (1.0,), observe_s=5.0)


class Gpu:
    """Plays a site's placer and workers."""

    def __init__(self):
        self.waiting = {}
        """What the site was last told of each version."""
        self.holder = None
        self.ready_at = self.ends_at = None
        self.hangs = set()
        self.adapters = {}
        """The base of each adapter that is not loaded yet."""

    def take(self, effect, now):
        if isinstance(effect, LoadModel) and effect.key == self.holder:
            self.ends_at, self.ready_at = None, self.ready_at or now
        elif isinstance(effect, LoadModel):
            self.waiting[effect.key] = None
        elif effect.key == self.holder:
            self.ends_at = now + DRAIN_S
        else:
            self.waiting.pop(effect.key, None)

    def tick(self, refused, now):
        if self.ends_at is not None and now >= self.ends_at:
            self.holder = self.ready_at = self.ends_at = None
        if self.holder is None and self.waiting:
            self.holder, self.ready_at = next(iter(self.waiting)), now + LOAD_S
            del self.waiting[self.holder]
            yield ModelFailed(self.holder, BEING_LOADED, is_temporary=True)
        if self.ready_at is not None and now >= self.ready_at and not self.ends_at and self.holder not in self.hangs:
            key, self.ready_at = self.holder, None
            if key in refused:
                self.holder = None
            yield ModelFailed(key, "it is broken") if key in refused else ModelReady(key, ("vllm",), "{}", 100)
        for key, base in [*self.adapters.items()]:
            if base == self.holder and self.ready_at is None:
                del self.adapters[key]
                yield ModelReady(key, ("vllm",), "{}", 100)
        for key, told in [*self.waiting.items()]:
            if self.holder not in (None, told):
                self.waiting[key] = self.holder
                yield ModelFailed(key, "it waits", is_temporary=True, lacks_room=True, in_the_way=(self.holder,))


class Fleet(World):
    """All sites serve version 1. The two versions' files are larger than the hosts' memory."""

    def __init__(self, sites, seed=1):
        super().__init__(seed)
        self.gpus = {}
        for _ in range(sites):
            node = self.add(abilities=ABILITIES)
            self.gpus[node.number] = Gpu()
            node.site.held |= {model(version).manifest for version in "123"}
            if node is not self.nodes[0]:
                self.meet(node, self.nodes[0])
        self.run(5)
        self.push("1")
        self.watch(LOAD_S + 5, serving_min=0)
        assert self.serving() == ["1"] * sites

    def push(self, version, rollout=None):
        document = replace(model(version), bytes=20 << 30).as_kind(FOLDER_KINDS["vllm"])
        self.submit(self.living()[0], document, replace(deployment(version), rollout=rollout))

    def _carry_out(self, node, effect):
        if isinstance(effect, LoadModel | UnloadModel) and effect.key not in ADAPTER_KEYS:
            self.gpus[node.number].take(effect, self.now)
        elif isinstance(effect, LoadModel):
            self.gpus[node.number].adapters[effect.key] = base_key(effect.version)
        else:
            if isinstance(effect, UnloadModel):
                self.gpus[node.number].adapters.pop(effect.key, None)
            super()._carry_out(node, effect)

    def living(self):
        return [node for node in self.nodes if node.site.me not in self.down]

    def serving(self):
        return ["".join(version for version in "123" if node.stage(version) == "ready") for node in self.living()]

    def can_answer(self, node):
        router = Router(Random(0))
        router.apply(view_of(node.site), self.now)
        request = router.with_stand_in(RoutingRequest(resolve(router.view, "m", None)), self.now)
        is_here = not evaluate_local(router.view, request, is_worker_up=True).removed
        return is_here or router.can_answer(request, self.now)

    def watch(self, seconds, serving_min=1, until=lambda: False):
        for _ in range(int(seconds)):
            self.run(1)
            if serving_min:
                assert sum(map(bool, self.serving())) >= serving_min
                assert all(map(self.can_answer, self.living()))
            if until():
                return
            for node in self.living():
                gpu = self.gpus[node.number]
                for event in gpu.tick({model_key("m", version) for version in node.refuses}, self.now):
                    self.feed(node, event)
                announced = {served.key for served in node.site.swim.record.serving if not served.is_refused}
                assert announced - ADAPTER_KEYS <= {gpu.holder}, "a version that has left the GPU attracts requests"

    def begin_switch(self):
        """Return the site that switches first."""
        self.push("2")
        self.watch(SWITCH_S, until=lambda: "" in self.serving())
        return self.nodes[self.serving().index("")]


@pytest.mark.parametrize(("sites", "seed"), [(2, 1), (2, 2), (3, 3), (5, 4)])
def test_after_a_push_at_least_half_of_the_sites_serve(sites, seed):
    fleet = Fleet(sites, seed)
    fleet.push("2")
    fleet.watch(3 * SWITCH_S, serving_min=(sites + 1) // 2)
    assert fleet.serving() == ["2"] * sites
    assert [node.stage("1") for node in fleet.nodes] == [""] * sites
    assert not any(served.is_refused for node in fleet.nodes for served in node.site.swim.record.serving)


def test_the_only_site_switches_at_once_and_says_why_the_old_version_is_gone():
    fleet = Fleet(1)
    fleet.push("2")
    fleet.watch(3, serving_min=0)
    assert fleet.nodes[0].site.site_models.items[model_key("m", "1")].reason == "it has left the GPUs to version 2"
    fleet.watch(DRAIN_S + LOAD_S + 1, serving_min=0)
    assert fleet.serving() == ["2"]


@pytest.mark.parametrize("rollout", [None, WAVES], ids=["push", "waves"])
def test_the_old_version_returns_if_the_new_one_fails(rollout):
    fleet = Fleet(2)
    for node in fleet.nodes:
        node.refuses.add("2")
    fleet.push("2", rollout)
    fleet.watch(2 * (SWITCH_S + LOAD_S))
    assert fleet.serving() == ["1", "1"]


def test_the_sites_of_one_wave_take_turns_and_keep_the_previous_version_off_the_gpu():
    fleet = Fleet(3)
    fleet.push("2", WAVES)
    fleet.watch(SWITCH_S, until=lambda: "2" in fleet.serving())
    assert fleet.nodes[fleet.serving().index("2")].stage("1") == "held"
    fleet.watch(3 * SWITCH_S, serving_min=2)
    assert (fleet.serving(), [node.stage("1") for node in fleet.nodes]) == (["2"] * 3, [""] * 3)


@pytest.mark.parametrize("after_s", [12, 20, 32, 44, 56])
@pytest.mark.parametrize("version", ["1", "3"])
def test_a_rollback_or_a_further_push_may_come_at_any_time(after_s, version):
    fleet = Fleet(2)
    fleet.push("2", replace(WAVES, observe_s=10.0))
    fleet.watch(after_s)
    fleet.push(version)
    fleet.watch(3 * SWITCH_S, until=lambda: fleet.serving() == [version] * 2)
    fleet.watch(15)
    assert fleet.serving() == [version] * 2


def test_a_site_that_dies_in_its_turn_holds_up_nobody():
    fleet = Fleet(3)
    fleet.down.add(fleet.begin_switch().site.me)
    fleet.watch(30 + 2 * SWITCH_S)
    assert fleet.serving() == ["2", "2"]


def test_a_site_whose_load_hangs_returns_to_the_old_version_and_passes_the_turn_on(monkeypatch):
    monkeypatch.setattr(version_switches, "LOAD_S_MAX", 40.0)
    fleet = Fleet(2)
    first = fleet.begin_switch()
    fleet.gpus[first.number].hangs.add(model_key("m", "2"))
    fleet.watch(20)
    (other,) = (node for node in fleet.nodes if node is not first)
    reason = other.site.site_models.items[model_key("m", "2")].reason
    assert reason == f"it does not fit on the GPUs beside version 1; this site switches after site-{first.number}"
    fleet.watch(20 + 2 * SWITCH_S)
    assert (first.stage("1"), first.stage("2"), other.stage("2")) == ("ready", "refused", "ready")


def test_a_site_that_stalls_is_not_awaited_for_ever():
    turn = SwitchTurn(SiteId(b"a"), "m")
    stalled = [Peer(SiteId(b"b"), serves=False, switches=True)]
    assert [turn.may_begin(stalled, 2, now) for now in (0, PATIENCE_S - 1, PATIENCE_S)] == [False, False, True]


@pytest.mark.parametrize("seed", range(60))
def test_half_of_the_sites_serve_whenever_they_ask_and_however_late_the_news_are(seed):
    draw = Random(seed)
    sites = [SiteId(draw.randbytes(8)) for _ in range(draw.randint(2, 9))]
    asks_at = {site: draw.choice((0, draw.randint(0, 12), draw.randint(0, 80))) for site in sites}
    delay_s = {(one, other): draw.randint(1, int(NEWS_S)) for one in sites for other in sites}
    turns = {site: SwitchTurn(site, "m") for site in sites}
    away = dict.fromkeys(sites, range(10**6, 10**6))

    def state(site, at):
        return Peer(site, at not in away[site], asks_at[site] <= at < away[site].stop)

    for now in range(400):
        for site in sites:
            peers = (state(other, now - delay_s[other, site]) for other in sites if other != site)
            if asks_at[site] <= now < away[site].start and turns[site].may_begin(peers, len(sites), now):
                away[site] = range(now, now + draw.randint(1, 40))
        assert 2 * sum(state(site, now).serves for site in sites) >= len(sites)
    assert all(span.stop < 400 for span in away.values())


@pytest.mark.parametrize("rollout", [None, replace(WAVES, previous="a1")])
def test_a_version_keeps_the_gpu_until_its_adapters_have_moved_on(rollout):
    fleet = Fleet(1)
    (node,) = fleet.nodes
    items = node.site.site_models.items
    versions = adapter("a1", of="m:1"), adapter("a2", of="m:2")
    node.site.held |= {version.manifest for version in versions}
    fleet.submit(node, *versions, deployment("a1", "tuned"))
    fleet.push("2")
    fleet.watch(SWITCH_S)
    assert (fleet.serving(), node.stage("a1")) == (["1"], "ready")
    assert "stays for the adapters tuned" in items[model_key("m", "2")].reason
    assert "atoll model push DIR --name tuned --base m:2" in items[model_key("m", "2")].reason

    fleet.submit(node, replace(deployment("a2", "tuned"), rollout=rollout))
    fleet.watch(SWITCH_S, serving_min=0)
    assert (fleet.serving(), node.stage("a2"), node.stage("1")) == (["2"], "ready", "")

    fleet.submit(node, deployment("a1", "tuned"))
    fleet.watch(SWITCH_S, serving_min=0)
    assert (fleet.serving(), node.stage("a1")) == (["2"], "refused")
    assert "no room on the GPUs" in items[model_key("tuned", "a1")].reason


@pytest.mark.parametrize("has_former", [True, False])
def test_after_a_rollback_of_the_base_the_advice_is_to_take_the_moved_adapter_back(has_former):
    fleet = Fleet(1)
    (node,) = fleet.nodes
    items = node.site.site_models.items
    former = [adapter("a1", of="m:1")] if has_former else []
    versions = *former, replace(adapter("a2", of="m:2"), published_ms=10**6), adapter("o1", "unmoved", of="m:1")
    node.site.held |= {version.manifest for version in versions}
    fleet.submit(node, *versions, deployment("o1", "unmoved"), *(deployment("a1", "tuned") for _ in former))
    fleet.push("2")
    fleet.watch(5)
    fleet.submit(node, deployment("a2", "tuned"))
    fleet.watch(5)
    assert "--name unmoved --base m:2" in items[model_key("m", "2")].reason

    fleet.submit(node, deployment("1"))
    fleet.watch(SWITCH_S)
    assert (fleet.serving(), node.stage("o1"), node.stage("a2")) == (["1"], "ready", "refused")
    assert "no room on the GPUs beside the deployed version" in items[model_key("tuned", "a2")].reason
    if has_former:
        assert (node.stage("a1"), resolve(View(view_of(node.site)), "tuned", None).version) == ("ready", "a1")
    advice = items[model_key("m", "2")].reason
    assert "atoll rollback deployment tuned" in advice
    assert "--name tuned --base m:1" in advice

    fleet.submit(node, deployment("a1", "tuned") if has_former else replace(deployment("a2", "tuned"), is_active=False))
    fleet.watch(5)
    assert (fleet.serving(), node.stage("2")) == (["1"], "")


def upgrade_at_zero(*tuned):
    """Return a site without a replica. "unmoved" is for version 1, and the last of ``tuned`` is deployed."""
    fleet = Fleet(1)
    (node,) = fleet.nodes
    on_request = replace(deployment("2"), replicas=1, replicas_min=0, replicas_max=1, idle_s=10.0)
    fleet.submit(node, replace(on_request, version="1"))
    fleet.watch(30, serving_min=0)
    versions = *tuned, adapter("o1", "unmoved", of="m:1")
    node.site.held |= {version.manifest for version in versions}
    fleet.submit(node, model("2").as_kind(FOLDER_KINDS["vllm"]), on_request, *versions)
    fleet.submit(node, deployment(tuned[-1].version, "tuned"), deployment("o1", "unmoved"))
    fleet.watch(5, serving_min=0)
    assert not node.site.site_models.items
    return fleet, node


def wait_for_tuned(fleet, node, seconds):
    for _ in range(int(seconds)):
        fleet.feed(node, DemandCounted(1.0, (ModelCounts("tuned", own=1, is_awaited=True),)))
        fleet.watch(1, serving_min=0)
    return [effect for effect in node.others if isinstance(effect, NoHostFound)]


def test_after_a_start_from_zero_the_former_adapter_answers_while_its_new_base_waits():
    fleet, node = upgrade_at_zero(adapter("a1", of="m:1"), adapter("a2", of="m:2"))
    assert not wait_for_tuned(fleet, node, LOAD_S + 5)
    assert (fleet.serving(), node.stage("a1"), node.stage("o1")) == (["1"], "ready", "ready")
    assert resolve(View(view_of(node.site)), "tuned", None).version == "a1"
    fleet.watch(30, serving_min=0)
    assert not node.site.site_models.items

    wait_for_tuned(fleet, node, LOAD_S + 5)
    fleet.submit(node, replace(deployment("o1", "unmoved"), is_active=False))
    wait_for_tuned(fleet, node, SWITCH_S)
    assert (fleet.serving(), node.stage("a1"), node.stage("a2")) == (["2"], "", "ready")


def test_an_adapter_without_a_former_version_is_refused_while_its_base_waits():
    fleet, node = upgrade_at_zero(adapter("a2", of="m:2"))
    assert wait_for_tuned(fleet, node, LOAD_S + 5)[-1].is_final
    assert "its base m:2 waits" in node.site.site_models.items[model_key("tuned", "a2")].reason
    fleet.submit(node, replace(deployment("o1", "unmoved"), is_active=False))
    wait_for_tuned(fleet, node, SWITCH_S)
    assert (fleet.serving(), node.stage("a2")) == (["2"], "ready")
