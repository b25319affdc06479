"""Policies of the catalog: which apply to a request, and how they narrow its label."""

import pytest

from agent.foundation.errors import Refused
from agent.logic.routing.policy_residency_labels import (
    PolicyLabel,
    RequestOrigin,
    applicable_policies,
    forwarded_label,
    policy_labels,
    require_label,
)
from agent.wire.catalog_documents import Policy
from agent.wire.residency_matching import Group

EU = Group("EU", ("DE", "FR"))
EEA = Group("EEA", ("DE", "FR", "NO"))
GROUPS = (EEA, EU)
HERE = RequestOrigin("DE", "local")


def policy(name: str = "p", *answer_in: str, **more: object) -> Policy:
    return Policy("policy", name, answer_in, **more)  # type: ignore[arg-type]


def is_about(one: Policy, model: str = "m", entry: RequestOrigin = HERE) -> bool:
    return bool(applicable_policies([one], GROUPS, model, entry))


def test_a_policy_without_conditions_is_about_every_request() -> None:
    assert is_about(policy())
    assert is_about(policy(), "other", RequestOrigin("", None))
    assert not is_about(policy(is_active=False))


@pytest.mark.parametrize(
    ("patterns", "model", "expected"),
    [
        (("scan-*",), "scan-hip", True),
        (("scan-*",), "scan-", True),
        (("scan-*",), "rescan-hip", False),
        (("*",), "m", True),
        (("m",), "m", True),
        (("m",), "mm", False),
        (("a.c",), "abc", False),
        (("x", "*-eu"), "m-eu", True),
    ],
)
def test_models_are_named_by_patterns(patterns: tuple[str, ...], model: str, *, expected: bool) -> None:
    assert is_about(policy(models=patterns), model) is expected


def test_origins_are_where_the_application_asks() -> None:
    one = policy(origins=("EU",))
    assert is_about(one, entry=RequestOrigin("FR", "local"))
    assert not is_about(one, entry=RequestOrigin("NO", "local"))
    assert not is_about(one, entry=RequestOrigin("", None)), "not known: told by the label it comes with"


def test_applications_are_named_by_their_tokens() -> None:
    one = policy(applications=("camera*",))
    assert is_about(one, entry=RequestOrigin("DE", "camera-3"))
    assert not is_about(one, entry=RequestOrigin("DE", "local"))
    assert not is_about(one, entry=RequestOrigin("DE", None))


def test_a_call_by_code_is_bound_also_by_policies_for_whom_is_unknown_here() -> None:
    """Another site enforced the policies of the model with the code, and nobody those of the called one."""
    one = policy(origins=("EU",), applications=("camera-*",))
    assert is_about(one, entry=RequestOrigin("", None, is_call=True))
    assert not is_about(one, entry=RequestOrigin("NO", None, is_call=True))
    assert not is_about(one, entry=RequestOrigin("", "local", is_call=True))


def test_only_policies_that_name_places_bind() -> None:
    assert policy_labels([policy("a", "DE"), policy("b", needs_label=True)]) == (PolicyLabel("a", ("DE",)),)


def test_a_wanted_label_must_be_there() -> None:
    policies = [policy("a"), policy("b", needs_label=True)]
    require_label(policies, ("DE",))
    with pytest.raises(Refused, match="policy b requires one; send a header"):
        require_label(policies, ())


@pytest.mark.parametrize(
    ("label", "bounds", "left"),
    [
        (("DE", "US"), (), ("DE", "US")),
        ((), (("EU",),), ("EU",)),
        (("DE", "US"), (("EU",),), ("DE",)),
        (("EEA",), (("EU",),), ("DE", "FR")),
        (("EU",), (("EU",), ("EU", "US")), ("EU",)),
        ((), (("EU",), ("FR", "NO")), ("FR",)),
        (("zone",), (("zone", "DE"),), ("zone",)),
    ],
)
def test_what_is_passed_on_is_what_label_and_policies_have_in_common(
    label: tuple[str, ...], bounds: tuple[tuple[str, ...], ...], left: tuple[str, ...]
) -> None:
    assert forwarded_label(label, [PolicyLabel("p", bound) for bound in bounds], GROUPS) == left


def test_nothing_in_common_is_refused_and_never_anywhere() -> None:
    with pytest.raises(Refused, match="none in common: p, q"):
        forwarded_label((), [PolicyLabel("p", ("DE",)), PolicyLabel("q", ("US",))], GROUPS)


def test_groups_that_name_each_other_leave_a_label() -> None:
    odd = (Group("A", ("B", "DE")), Group("B", ("A",)))
    assert set(forwarded_label(("A", "B"), [PolicyLabel("p", ("A", "B"))], odd)) == {"A", "B"}


def test_a_request_must_match_all_conditions_of_a_policy():
    scans = policy(models=("scan",), origins=("EU",), applications=("ward",))
    assert is_about(scans, "scan", RequestOrigin("DE", "ward"))
    for model, place, application in (("chat", "DE", "ward"), ("scan", "NO", "ward"), ("scan", "DE", "till")):
        assert not is_about(scans, model, RequestOrigin(place, application))
