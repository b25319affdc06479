"""Among thousands of sites, a request finds the quickest one that may and can answer, and looks at only a few."""

from collections import Counter
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from agent.foundation.errors import Refused, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.routing import router as router_module
from agent.logic.routing.explain import explain, no_site_error
from agent.logic.routing.policy_residency_labels import PolicyLabel
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import RoutingRequest, evaluate_sites
from agent.logic.routing.site_selection import FEW
from agent.logic.routing.text_length import TextLength
from agent.wire.gateway_control_messages import KnownModel, RemoteSite, ViewChange, model_key
from agent.wire.membership_records import Served
from agent.wire.model_inventory import handover_key, pace_of, pack_inventory
from agent.wire.residency_matching import Group

KEY, OTHER = model_key("m", "1"), model_key("other", "1")
MODEL = KnownModel(KEY, "m", "1", True, ())
ANYWHERE = RoutingRequest(MODEL)
HOME = ViewChange(SiteId(b"\xff" * 32), "home", "DE", False, known=(MODEL,))


def remote(number: int, rtt_ms: float, **changes: Any) -> RemoteSite:
    found = RemoteSite(
        SiteId(number.to_bytes(32)),
        f"s{number}",
        "eu",
        "edge",
        "DE",
        "127.0.0.1",
        7412,
        "alive",
        False,
        rtt_ms,
        0.0,
        (Served(KEY, 10_000),),
    )
    return replace(found, **changes)


NEAR = tuple(remote(number, 1.0 + number / 100) for number in range(300))
FAR = remote(1000, 200.0, jurisdiction="FR")
FARTHER = remote(1001, 290.0, jurisdiction="FR")


def router_of(*sites: RemoteSite, seed: int = 1) -> Router:
    router = Router(Random(seed))
    router.apply(replace(HOME, sites=sites), 0.0)
    return router


def best(router: Router, request: RoutingRequest = ANYWHERE, now_s: float = 0.0) -> str:
    return router.candidates(request, {}, now_s)[0][0].name


def test_a_decision_looks_at_a_few_sites() -> None:
    router = router_of(*NEAR, FAR)
    with patch.object(router_module, "evaluate_remote", wraps=router_module.evaluate_remote) as spy:
        assert len(router.candidates(ANYWHERE, {}, 0.0)) == spy.call_count == FEW


def test_a_partition_makes_no_decision_look_at_all_sites() -> None:
    router = router_of(*(replace(remote, status="suspect") for remote in NEAR))
    assert len(router.candidates(ANYWHERE, {}, 0.0)) == FEW


@pytest.mark.parametrize(
    "request_",
    [
        RoutingRequest(MODEL, ("FR",)),
        RoutingRequest(replace(MODEL, residency=("fr",))),
        RoutingRequest(MODEL, bounds=(PolicyLabel("p", ("FR",)),)),
        RoutingRequest(MODEL, excluded=frozenset(remote.site for remote in NEAR)),
    ],
)
def test_labels_lead_past_hundreds_of_nearer_sites(request_: RoutingRequest) -> None:
    router = router_of(*NEAR, FARTHER, FAR)
    assert best(router) != FAR.name
    assert best(router, request_) == FAR.name


@pytest.mark.parametrize(
    "trouble", [{"is_draining": True}, {"status": "suspect"}, {"closed": "no port"}, {"serving": ()}]
)
def test_the_state_of_hundreds_of_nearer_sites_leads_past_them(trouble: dict[str, Any]) -> None:
    router = router_of(*NEAR, FARTHER, FAR)
    assert best(router) != FAR.name
    router.apply(replace(HOME, sites=tuple(replace(remote, **trouble) for remote in NEAR)), 0.0)
    assert best(router) == FAR.name


def test_a_drained_site_that_hands_a_model_over_gets_requests_only_until_another_copy_may_answer_them() -> None:
    handed_over = pack_inventory({handover_key(KEY): pace_of(Served(KEY, 0, True))})
    drained = remote(1, 1.0, is_draining=True, inventory=handed_over)
    assert best(router_of(drained)) == explain(router_of(drained).view, "m").chosen == drained.name

    router = router_of(drained, FAR)
    assert [site.name for site, _ in router.candidates(ANYWHERE, {}, 0.0)] == [FAR.name]
    assert explain(router.view, "m").chosen == FAR.name
    assert best(router, RoutingRequest(MODEL, ("DE",))) == drained.name

    assert not router_of(replace(drained, inventory=b"")).can_answer(ANYWHERE, 0.0)
    assert not router_of(replace(drained, is_restarting=True)).can_answer(ANYWHERE, 0.0)


@pytest.mark.parametrize("trouble", ["breaker", "busy", "load"])
def test_what_hundreds_of_nearer_sites_have_answered_leads_past_them_for_a_while(trouble) -> None:
    router = router_of(*NEAR, FARTHER, FAR)
    for remote in NEAR:
        if trouble == "breaker":
            router.latency.unreachable(remote.site, 0.0)
        elif trouble == "busy":
            router.latency.busy(remote.site, 1.0, 0.0)
        else:
            router.latency.load_reported(remote.site, 4.0, 0, 0.0)
    assert best(router) == FAR.name
    assert best(router, now_s=10.0) != FAR.name


def test_a_far_site_that_runs_the_model_much_faster_wins() -> None:
    slow = (replace(remote, serving=(Served(KEY, 900_000),)) for remote in NEAR)
    assert best(router_of(*slow, FAR)) == FAR.name


def test_a_far_site_that_has_read_the_prompt_wins() -> None:
    served = (Served(KEY, 1_000_000, False, 1000, 10_000),)
    router = router_of(*(replace(remote, serving=served) for remote in (*NEAR, FAR)))
    assert best(router, replace(ANYWHERE, text=TextLength(2000, 10, {FAR.site: 1900}))) == FAR.name


def test_a_label_follows_a_changed_group() -> None:
    router, request = router_of(*NEAR, FAR), RoutingRequest(MODEL, ("EU",))
    router.apply(replace(HOME, groups=(Group("EU", ("DE", "FR")),)), 0.0)
    assert best(router, request) != FAR.name
    router.apply(replace(HOME, groups=(Group("EU", ("FR",)),)), 0.0)
    assert best(router, request) == FAR.name


def test_gateways_spread_over_equal_sites_that_joined_together() -> None:
    equal = [remote(number, 5.0) for number in range(50)]
    others = [remote(number, 100.0) for number in range(50, 200)]
    chosen = Counter(best(router_of(*equal, *others, seed=seed)) for seed in range(100))
    assert chosen.keys() <= {other.name for other in equal}
    assert max(chosen.values()) <= 8


def test_a_site_that_says_it_cannot_be_called_is_tried_once_if_there_is_no_other() -> None:
    closed = replace(FAR, closed="no port")
    router, request = router_of(*NEAR, closed), RoutingRequest(MODEL, ("FR",))
    assert router.checks.due(0.0) == []
    assert best(router, request) == FAR.name
    assert router.checks.due(0.0) == [closed]
    router.checks.failed(closed, "refused", 0.0)
    assert router.candidates(request, {}, 0.0) == []
    error = router.no_site_error(request, is_worker_up=True)
    assert isinstance(error, Unreachable)
    assert "s1000: cannot be called from here: refused" in error.why
    assert error.why.endswith("and 297 more")
    assert isinstance(router.no_site_error(RoutingRequest(MODEL, ("US",)), is_worker_up=True), Refused)


def test_explain_knows_the_loads_that_the_gateway_has_heard() -> None:
    router = router_of(NEAR[0], FAR)
    router.latency.load_reported(NEAR[0].site, 4.0, 0, 0.0)
    told = explain(router.view, "m", loads=router.latency.loads_known(0.1))
    assert [(candidate.eligibility, candidate.prediction) for candidate in told.candidates] == router.candidates(
        ANYWHERE, {}, 0.1
    )
    assert told.chosen == FAR.name


def _any_site(rng: Random) -> RemoteSite:
    served = [
        Served(key, rng.choice((0, 900, 20_000, 300_000)), rng.random() < 0.1)
        for key in (KEY, OTHER)
        if rng.random() < 0.5
    ]
    is_packed = rng.random() < 0.5
    if is_packed and rng.random() < 0.5:
        served.append(Served(handover_key(KEY), 0, True))
    return remote(
        rng.randrange(60),
        rng.choice((0.1, 3.0, 40.0, 1000.0)) * rng.uniform(1, 2),
        jurisdiction=rng.choice(("DE", "DE", "FR", "US", "JP")),
        is_draining=rng.random() < 0.2,
        status=rng.choice(("alive", "alive", "suspect")),
        load=rng.choice((0.0, 0.5, 3.0)),
        serving=() if is_packed else tuple(served),
        inventory=pack_inventory({entry.key: pace_of(entry) for entry in served if is_packed}),
    )


@pytest.mark.parametrize("seed", range(3))
def test_after_any_changes_the_choice_and_the_refusal_are_those_of_looking_at_all_sites(seed) -> None:
    rng, router = Random(seed), router_of()
    for _ in range(300):
        one, other = _any_site(rng), _any_site(rng).site
        change = rng.choice(
            ({"sites": (one,)},) * 6 + ({"sites_gone": (other,)}, {"revoked": (other,)}, {"revoked_gone": (other,)})
        )
        router.apply(replace(HOME, **change), 0.0)
        label = rng.choice(((), ("DE",), ("FR", "US"), ("JP",), ("BR",)))
        request = RoutingRequest(MODEL, label)
        found = router.candidates(request, {}, 0.0)
        everyone = explain(router.view, "m", residency=label).candidates
        assert {eligibility.site for eligibility, _ in found} <= {candidate.eligibility.site for candidate in everyone}
        assert router.can_answer(request, 0.0) == bool(found) == bool(everyone)
        if everyone:
            best_ms = min(prediction.total_ms for _, prediction in found)
            assert best_ms <= 1.35 * everyone[0].prediction.total_ms + 1.0
        else:
            is_served = any(remote.served(MODEL.key) for remote in router.view.sites.values())
            expected = no_site_error(
                MODEL, evaluate_sites(router.view, request, is_worker_up=True), is_served=is_served
            )
            error = router.no_site_error(request, is_worker_up=True)
            assert type(error) is type(expected)
            assert error.why.partition("; and ")[2] == expected.why.partition("; and ")[2]


@pytest.mark.parametrize("next_one", ["itself", "its home"])
def test_a_server_is_still_expected_if_another_restart_begins_before_its_models_are_known(next_one: str) -> None:
    hub = remote(1, 1.0, serving=())
    shop = remote(2, 1.0, homes=(hub.site,))
    router, second = router_of(hub, shop), shop if next_one == "itself" else hub
    router.apply(replace(HOME, sites_restarting=(shop.site,), sites_gone=(shop.site,)), 0.0)
    router.apply(replace(HOME, sites=(replace(shop, serving=()),)), 4.0)
    router.apply(replace(HOME, sites_restarting=(second.site,), sites_gone=(second.site,)), 5.0)
    assert [router.expects_server(ANYWHERE, now_s) for now_s in (6.0, 34.0, 36.0)] == [True, True, False]
