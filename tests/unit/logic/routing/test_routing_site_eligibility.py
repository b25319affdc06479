"""The residency filter refuses whatever it does not know, at the sender and at the receiver."""

from dataclasses import replace
from typing import Any

import pytest

from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.logic.routing.site_eligibility import (
    RoutingRequest,
    check_received,
    evaluate_sites,
    parse_residency,
    resolve,
)
from agent.logic.routing.text_length import TextLength
from agent.logic.routing.view import View
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.membership_records import Served
from agent.wire.residency_matching import Group

KEY = model_key("m", "1")
HOME, PARIS, BOSTON = (SiteId(bytes([n]) * 32) for n in (1, 2, 3))
MODEL = KnownModel(KEY, "m", "1", True, ())
LOCAL = LocalModel(KEY, "m", "1", True, "", (), "", 1000)


def remote(site: SiteId, name: str, jurisdiction: str, **changes: Any) -> RemoteSite:
    start = RemoteSite(site, name, "r", "edge", jurisdiction, "h", 7412, "alive", False, 5.0, 0.0, (Served(KEY, 1),))
    return replace(start, **changes)


VIEW = ViewChange(
    site=HOME,
    name="home",
    jurisdiction="DE",
    is_draining=False,
    local=(LOCAL,),
    known=(MODEL,),
    sites=(remote(PARIS, "paris", "FR"), remote(BOSTON, "boston", "US")),
    blobs=(),
    revoked=(),
)


def removed(view: ViewChange = VIEW, *, up: bool = True, **question: Any) -> dict[str, str]:
    asked = RoutingRequest(question.pop("model", MODEL), **question)
    return {v.name: v.removed.reason for v in evaluate_sites(View(view), asked, is_worker_up=up)}


def test_without_labels_every_serving_site_may_answer() -> None:
    assert removed() == {"home": "", "paris": "", "boston": ""}


def test_a_request_stays_within_its_label() -> None:
    reasons = removed(residency=("DE", "FR"))
    assert reasons["home"] == reasons["paris"] == ""
    assert reasons["boston"] == "request may be answered only in DE, FR, the site is in US"


def test_a_model_stays_within_its_label_whatever_the_request_says() -> None:
    reasons = removed(model=replace(MODEL, residency=("FR",)), residency=("US", "FR"))
    assert reasons["home"].startswith("model may run only in FR")
    assert reasons["paris"] == ""
    assert reasons["boston"].startswith("model may run only in FR")


@pytest.mark.parametrize("jurisdiction", ["", "FRA", "F", "fr-1"])
def test_a_place_that_is_not_exactly_named_is_outside(jurisdiction: str) -> None:
    view = replace(VIEW, sites=(remote(PARIS, "paris", jurisdiction),))
    assert removed(view, residency=("FR",))["paris"]
    assert removed(view)["paris"] == ""


def test_the_case_of_a_countrys_code_does_not_count() -> None:
    view = replace(VIEW, sites=(remote(PARIS, "paris", "fr"),))
    assert removed(view, residency=("FR",))["paris"] == ""
    assert removed(view, residency=("fr",))["paris"] == ""


def test_a_country_that_is_written_out_is_told_its_code() -> None:
    told = removed(residency=("Germany",))["home"]
    assert told.endswith("(Germany is no jurisdiction: write DE)")


def test_labels_come_first_so_that_nothing_else_can_hide_them() -> None:
    view = replace(VIEW, is_draining=True, local=())
    assert "only in FR" in removed(view, residency=("FR",))["home"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"local": ()}, "does not serve the model"),
        ({"local": (replace(LOCAL, is_ready=False, reason="bad file"),)}, "model is not ready: bad file"),
        ({"local": (replace(LOCAL, is_ready=False),)}, "model is not ready: it is being loaded"),
    ],
)
def test_this_site_says_why_it_cannot(changes: dict[str, Any], reason: str) -> None:
    assert removed(replace(VIEW, **changes))["home"] == reason


def test_a_drained_site_may_answer_its_own_requests_but_not_those_of_other_sites() -> None:
    drained = replace(VIEW, is_draining=True)
    assert removed(drained)["home"] == ""
    assert removed(drained, hops=1)["home"] == "is draining"


def test_a_hot_site_first_leaves_requests_to_other_sites_and_then_takes_none() -> None:
    hot = replace(VIEW, throttled_because="the machine is too hot")
    assert removed(hot)["home"] == ""
    with pytest.raises(Busy, match="too hot") as caught:
        check_received(View(hot), RoutingRequest(MODEL, hops=1), PARIS)
    assert caught.value.retry_after_s == 10.0
    hotter = replace(hot, refuses_all=True)
    assert removed(hotter)["home"] == "takes no requests: the machine is too hot"


def test_a_worker_that_is_gone_takes_this_site_out() -> None:
    assert removed(up=False)["home"] == "model worker is restarting"


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"is_draining": True}, "is draining"),
        ({"serving": ()}, "does not serve the model"),
        ({"serving": (Served(b"x" * 8, 1),)}, "does not serve the model"),
    ],
)
def test_another_site_is_out_for_what_it_says(changes: dict[str, Any], reason: str) -> None:
    view = replace(VIEW, sites=(remote(PARIS, "paris", "FR", **changes),))
    assert removed(view)["paris"] == reason


def test_revoked_tried_and_far_travelled_are_out() -> None:
    assert removed(replace(VIEW, revoked=(PARIS,)))["paris"] == "is revoked"
    assert removed(excluded=frozenset({PARIS, HOME})) == {
        "home": "was tried and could not answer",
        "paris": "was tried and could not answer",
        "boston": "",
    }
    reasons = removed(hops=2)
    assert reasons["home"] == ""
    assert reasons["paris"] == "request was passed on 2 times already"


def test_the_receiver_refuses_what_it_must_not_answer() -> None:
    check_received(View(VIEW), RoutingRequest(MODEL, ("DE",), hops=1), PARIS)
    with pytest.raises(Refused, match="only in FR"):
        check_received(View(VIEW), RoutingRequest(MODEL, ("FR",), hops=1), PARIS)
    with pytest.raises(Refused, match="only in FR"):
        check_received(View(VIEW), RoutingRequest(replace(MODEL, residency=("FR",)), hops=1), PARIS)
    with pytest.raises(Refused, match="passed on 3 times"):
        check_received(View(VIEW), RoutingRequest(MODEL, hops=3), PARIS)
    with pytest.raises(Refused, match="revoked"):
        check_received(View(replace(VIEW, revoked=(PARIS,))), RoutingRequest(MODEL, hops=1), PARIS)


def test_the_deployed_version_answers_unless_one_is_named() -> None:
    old = KnownModel(model_key("m", "0"), "m", "0", False, ())
    view = replace(VIEW, known=(old, MODEL))
    assert resolve(View(view), "m", None) is MODEL
    assert resolve(View(view), "m", "0") is old
    assert resolve(View(replace(VIEW, known=(old,))), "m", None) is old
    with pytest.raises(NotFound, match="known are 0, 1"):
        resolve(View(view), "m", "2")
    with pytest.raises(NotFound, match="unknown model 'n'"):
        resolve(View(view), "n", None)
    with pytest.raises(NotFound, match=r"unknown model 'M'.*did you mean 'm'\?"):
        resolve(View(view), "M", None)
    with pytest.raises(NotFound, match="write 'm' without ':latest'"):
        resolve(View(view), "m:latest", None)
    with pytest.raises(NotFound, match="no deployed version"):
        resolve(View(replace(VIEW, known=(old, replace(MODEL, is_default=False)))), "m", None)


@pytest.mark.parametrize(
    ("text", "names"), [(None, ()), ("DE", ("DE",)), ("DE, FR,DE", ("DE", "FR")), ("eu-west", ("eu-west",))]
)
def test_a_label_is_read(text: str | None, names: tuple[str, ...]) -> None:
    assert parse_residency(text) == names


@pytest.mark.parametrize("text", ["", ",", "DE,", "D E", "DE;FR", "*", "x" * 65, ",".join(f"j{n}" for n in range(65))])
def test_a_label_that_is_not_understood_is_not_ignored(text: str) -> None:
    with pytest.raises(UsageError, match="Atoll-Residency"):
        parse_residency(text)


def test_a_group_in_a_label_is_understood_at_both_ends() -> None:
    view = replace(VIEW, groups=(Group("EU", ("DE", "FR")),))
    question = RoutingRequest(MODEL, residency=("EU",))
    candidates = [
        site.jurisdiction for site in evaluate_sites(View(view), question, is_worker_up=True) if not site.removed
    ]
    assert candidates == ["DE", "FR"]
    check_received(View(replace(view, jurisdiction="DE")), question, SiteId(b"c" * 32))
    for receiver in (replace(view, jurisdiction="US"), replace(view, jurisdiction="DE", groups=())):
        with pytest.raises(Refused, match="only in EU"):
            check_received(View(receiver), question, SiteId(b"c" * 32))


def test_a_name_that_the_cluster_does_not_know_is_told() -> None:
    groups = (Group("EU", ("DE", "FR")),)
    view = replace(VIEW, groups=groups, vocabulary=("DE", "FR", "US"))
    question = RoutingRequest(MODEL, residency=("XX", "EU"))
    with pytest.raises(Refused, match=r"XX: no jurisdiction or group of this cluster, see atoll trust"):
        check_received(View(replace(view, jurisdiction="US")), question, SiteId(b"c" * 32))


def test_a_group_that_nobody_has_defined_is_told() -> None:
    view = replace(VIEW, jurisdiction="DE", groups=(), vocabulary=())
    with pytest.raises(Refused, match="atoll trust group EU"):
        check_received(View(view), RoutingRequest(MODEL, residency=("EU",)), SiteId(b"c" * 32))


def test_a_text_takes_as_long_as_its_tokens_at_each_site() -> None:
    """A site that is busy says so with the run time of a standard request; one with many models says only that."""
    standard_us, wait_us = 256 * 100 + 128 * 400, 7000
    served = (Served(KEY, standard_us + wait_us, False, 100, 400), Served(KEY, standard_us))
    sites = tuple(replace(site, serving=(entry,)) for site, entry in zip(VIEW.sites, served, strict=True))
    text = TextLength(1000, 10, {PARIS: 600})
    asked = RoutingRequest(MODEL, text=text)
    _, paris, boston = evaluate_sites(View(replace(VIEW, sites=sites)), asked, is_worker_up=True)
    assert (paris.service_us, paris.wait_us, paris.knows_prompt) == (44_000, wait_us, True)
    assert (boston.service_us, boston.wait_us, boston.knows_prompt) == (104_000, 0, False)
