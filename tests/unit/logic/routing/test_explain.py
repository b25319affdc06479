"""An explanation names every site: the chosen one, the others in order, and those removed with the reason."""

import json
from dataclasses import replace

import pytest

from agent.foundation.errors import NotFound, Refused, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.routing.explain import explain, no_site_error, removal_reasons
from agent.logic.routing.site_eligibility import ALLOWED, Eligibility, Removal
from agent.logic.routing.view import View
from agent.wire.gateway_control_messages import (
    KnownModel,
    LastTextRequest,
    LocalModel,
    PeerHealth,
    PeerModelLateness,
    RemoteSite,
    ViewChange,
    model_key,
)
from agent.wire.membership_records import Served

KEY = model_key("m", "1")
MODEL = KnownModel(KEY, "m", "1", True, ("DE", "FR"))
VIEW = ViewChange(
    site=SiteId(bytes(32)),
    name="home",
    jurisdiction="DE",
    is_draining=False,
    local=(LocalModel(KEY, "m", "1", True, "", (), "", 1000),),
    known=(MODEL,),
    sites=tuple(
        RemoteSite(
            SiteId(bytes([n]) * 32), name, "r", "edge", place, "h", 1, "alive", False, 5.0, 0.0, (Served(KEY, 2000),)
        )
        for n, (name, place) in enumerate([("paris", "FR"), ("boston", "US")], 1)
    ),
    blobs=(),
    revoked=(),
)


def test_the_whole_decision_is_told() -> None:
    told = explain(View(VIEW), "m").as_dict()
    assert told["chosen"] == "home"
    assert [c["name"] for c in told["candidates"]] == ["home", "paris"]
    assert told["candidates"][1]["predicted_ms"] == 7.0
    assert told["removed"] == [
        {
            "site": "02020202",
            "name": "boston",
            "is_local": False,
            "jurisdiction": "US",
            "removed_by": "model may run only in DE, FR, the site is in US",
        }
    ]
    json.dumps(told)


def test_what_was_learned_of_other_sites_is_told() -> None:
    paris = VIEW.sites[0].site
    open_ = PeerHealth(paris, "open", 2.5)
    told = explain(View(VIEW), "m", peers=[open_], pairs=[PeerModelLateness(paris, KEY, 30.0, 1.0, 2.0)]).as_dict()
    assert [candidate["breaker"] for candidate in told["candidates"]] == ["closed", "open"]
    assert told["candidates"][1]["held"] == "asked last for 2.5 s"
    assert (told["candidates"][1]["queue_ms"], told["candidates"][1]["predicted_ms"]) == (30, 37)


def test_a_queue_at_home_sends_away_unless_the_other_has_trouble() -> None:
    paris = VIEW.sites[0].site
    assert explain(View(VIEW), "m", local_wait_ms=10.0).chosen == "home"
    own = [model_key("m", "1")]
    assert explain(View(VIEW), "m", local_wait_ms=200.0, is_worker_up=False, own_queues=own).chosen == ("home"), (
        "the model workers and their queue do not matter to a model with code"
    )
    assert explain(View(VIEW), "m", local_wait_ms=200.0).chosen == "paris"
    for trouble in (PeerHealth(paris, "open", 2.5), PeerHealth(paris, "half-open", 0.0)):
        assert explain(View(VIEW), "m", local_wait_ms=200.0, peers=[trouble]).chosen == "home"
    late = PeerModelLateness(paris, KEY, 300.0, 1.0, 2.0)
    assert explain(View(VIEW), "m", local_wait_ms=200.0, pairs=[late]).chosen == "home"


def test_a_request_label_changes_the_choice() -> None:
    assert explain(View(VIEW), "m", residency=["FR"]).chosen == "paris"
    assert isinstance(no_site_error(MODEL, verdicts(LABEL, ABSENT), is_served=False), Unreachable)
    nowhere = explain(View(VIEW), "m", residency=["US"])
    assert nowhere.chosen == ""
    assert len(nowhere.removed) == 3
    with pytest.raises(NotFound):
        explain(View(VIEW), "n")


def verdicts(*removed: Removal) -> list[Eligibility]:
    return [
        Eligibility(SiteId(bytes([n]) * 32), f"s{n}", n == 0, "DE", item, None, 0) for n, item in enumerate(removed)
    ]


LABEL = Removal("policy", "label")
ABSENT = Removal("absent", "does not serve the model")
BUSY = Removal("temporary", "is draining")


def test_a_label_in_the_way_is_a_refusal_and_anything_that_passes_is_not() -> None:
    assert isinstance(no_site_error(MODEL, verdicts(LABEL, ABSENT)), Refused)
    assert isinstance(no_site_error(MODEL, verdicts(LABEL, BUSY)), Unreachable)
    nowhere = no_site_error(MODEL, verdicts(ABSENT, ABSENT))
    assert isinstance(nowhere, Unreachable)
    assert "atoll members shows which sites are down" in str(nowhere)


def test_a_model_that_no_site_serves_is_blamed_on_its_upstream_and_not_on_a_label() -> None:
    model = replace(MODEL, kind_name="upstream")
    for sites in (verdicts(ABSENT), verdicts(LABEL, ABSENT)):
        found = no_site_error(model, sites, is_served=False)
        assert isinstance(found, Unreachable)
        assert "its upstream model server is down" in str(found)
    forbidden, other = verdicts(LABEL, ABSENT)
    assert isinstance(no_site_error(model, [replace(forbidden, service_us=9), other]), Refused)


def test_an_error_names_the_informative_reasons_first_and_not_all() -> None:
    text = removal_reasons(verdicts(ABSENT, *[ABSENT] * 8, BUSY))
    assert text.startswith("s9: is draining; s0: does not serve")
    assert text.endswith("and 5 more")
    assert removal_reasons(verdicts(ALLOWED)) == ""
    assert removal_reasons([replace(verdicts(BUSY)[0], name="x")]) == "x: is draining"


def test_a_version_that_another_one_has_replaced_is_not_worth_trying_again() -> None:
    def verdict(ground: str) -> Eligibility:
        return Eligibility(VIEW.site, "a", False, "DE", Removal(ground, "so"), None, 0)

    old = replace(MODEL, is_default=False)
    for grounds in (["absent"], ["absent", "policy"]):
        found = no_site_error(old, [verdict(ground) for ground in grounds])
        assert isinstance(found, NotFound)
        assert "the version was replaced" in str(found)
    assert isinstance(no_site_error(old, [verdict("absent"), verdict("temporary")]), Unreachable)
    assert isinstance(no_site_error(MODEL, [verdict("absent")]), Unreachable), "it may be on its way"


def test_a_text_goes_where_its_conversation_was_and_the_reason_is_told() -> None:
    model = replace(MODEL, kind_name="language")
    slow = replace(VIEW.local[0], service_us=7_000_000)
    paris = replace(VIEW.sites[0], serving=(Served(KEY, 7_680_000, False, 10_000, 40_000),))
    view = replace(VIEW, known=(model,), local=(slow,), sites=(paris,))
    told = explain(View(view), "m").as_dict()
    assert (told["chosen"], told["prompt_tokens"], told["answer_tokens"]) == ("home", 256, 128)
    asked = LastTextRequest(KEY, 1000, 10, ((paris.site, 900),))
    told = explain(View(view), "m", texts=(asked,)).as_dict()
    assert (told["chosen"], told["prompt_tokens"]) == ("paris", 1000)
    found = {
        candidate["name"]: (candidate["known_tokens"], candidate["service_ms"]) for candidate in told["candidates"]
    }
    assert found["paris"] == (900, 1400.0)
    assert found["home"][0] == 0
    assert explain(View(VIEW), "m").as_dict()["prompt_tokens"] is None


@pytest.mark.parametrize(("residency", "places"), [((), ["DE", "FR"]), (["FR"], ["FR"]), (["US"], [])])
def test_a_model_without_a_copy_is_loaded_where_the_labels_allow(residency: list[str], places: list[str]) -> None:
    served = replace(VIEW, known=(replace(MODEL, follows_demand=True, loads_in=("DE", "FR")),))
    assert explain(View(served), "m", residency=residency).as_dict()["loads_in"] == []
    told = explain(View(replace(served, local=(), sites=())), "m", residency=residency).as_dict()
    assert (told["chosen"], told["loads_in"]) == ("", places)


def test_no_load_is_promised_for_a_model_that_all_sites_have_refused() -> None:
    refused = replace(MODEL, follows_demand=True, loads_in=("DE",), is_unplaced=True)
    assert not explain(View(replace(VIEW, known=(refused,), local=(), sites=())), "m").loads_in
