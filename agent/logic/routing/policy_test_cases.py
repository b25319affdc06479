"""Test cases for residency rules (``atoll policy test``), run on the routing filter itself.

Each case runs through ``site_eligibility.evaluate_remote`` as at the sender and through ``check_received`` as
at the receiver. It is allowed only if both allow it.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.foundation.toml_reading import Each, Keys, LengthLimit, Matches, read_toml
from agent.logic.routing.policy_residency_labels import (
    RequestOrigin,
    applicable_policies,
    forwarded_label,
    policy_labels,
    require_label,
)
from agent.logic.routing.site_eligibility import RESIDENCY_MAX, RoutingRequest, check_received, evaluate_remote
from agent.logic.routing.view import View
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import KnownModel, RemoteSite, ViewChange, model_key
from agent.wire.residency_matching import GROUPS_MAX, MEMBERS_MAX, Group

CASES_MAX: Final = 10_000
"""Limit of one file; so many run in under a second."""

_IS_NAME = Matches(re.compile(r"[A-Za-z0-9._ -]{1,64}"), "it must be letters, digits, spaces and . _ - (1 to 64)")
_IS_PLACE = Matches(re.compile(r"[A-Za-z0-9._-]{1,64}"), "it must be a jurisdiction as Atoll-Residency takes it")
_Label = Annotated[tuple[str, ...], LengthLimit(RESIDENCY_MAX), Each(_IS_PLACE)]
_AllowOrDeny = Literal["allow", "deny"]

_HERE, _THERE = SiteId(bytes(31) + b"\1"), SiteId(bytes(31) + b"\2")
_KEY = model_key("m", "1")


@dataclass(frozen=True, slots=True)
class Case:
    """``[case."NAME"]``: one request, one site and the expected result."""

    site: Annotated[str, _IS_PLACE]
    """The jurisdiction in the site's certificate."""
    expect: _AllowOrDeny
    request: _Label = ()
    """The ``Atoll-Residency`` header; empty = no header."""
    model: _Label = ()
    """The model's residency label; empty = anywhere."""
    name: Annotated[str, _IS_NAME] = "m"
    """The model's name, for policies."""
    origin: Annotated[str, _IS_PLACE] | None = None
    """Jurisdiction of the site that the application calls; None = the site's own."""
    application: Annotated[str, _IS_NAME] = LOCAL
    """Name of its token."""


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """``[group.NAME]``: the members of a group of jurisdictions, as ``atoll trust group`` sets them."""

    members: Annotated[tuple[str, ...], LengthLimit(MEMBERS_MAX), Each(_IS_PLACE)]


@dataclass(frozen=True, slots=True)
class CaseFile:
    """The whole file."""

    case: Annotated[Mapping[str, Case], LengthLimit(CASES_MAX), Keys(_IS_NAME)]
    group: Annotated[Mapping[str, GroupMembers], LengthLimit(GROUPS_MAX), Keys(_IS_PLACE)] = field(default_factory=dict)

    @property
    def groups(self) -> tuple[Group, ...]:
        """The groups in the form of the trust log."""
        return tuple(Group(name, group.members) for name, group in sorted(self.group.items()))


@dataclass(frozen=True, slots=True)
class CaseResult:
    """Result of one case."""

    name: str
    expected: _AllowOrDeny
    answer: _AllowOrDeny
    rule: str
    """The rule that denies, as text; empty if allowed."""

    @property
    def is_as_expected(self) -> bool:
        """Whether the result is the expected one."""
        return self.expected == self.answer


def read(text: str, source: str) -> CaseFile:
    """Parse a case file.

    Raises:
        ConfigError: lists every problem with its line.
    """
    return read_toml(CaseFile, text, source)


def outcome(name: str, case: Case, groups: tuple[Group, ...], policies: Sequence[Policy] = ()) -> CaseResult:
    """Run one case through the sender's and the receiver's filter."""
    model = KnownModel(_KEY, case.name, "1", is_default=True, residency=case.model)
    origin = RequestOrigin(case.site if case.origin is None else case.origin, case.application)
    applicable = applicable_policies(policies, groups, case.name, origin)
    try:
        require_label(applicable, case.request)
    except Refused as refusal:
        return CaseResult(name, case.expect, "deny", refusal.why)
    request = RoutingRequest(model, residency=case.request, bounds=policy_labels(applicable))
    receiver = RemoteSite(
        _THERE, "there", "r", "edge", case.site, "h", 1, "alive", is_draining=False, rtt_ms=0.0, load=0.0, serving=()
    )
    removed = evaluate_remote(_view(groups, _HERE, "here", case.site, receiver), request, receiver).removed
    rule = removed.reason if removed.ground == "policy" else ""
    try:
        request = replace(request, residency=forwarded_label(case.request, request.bounds, groups))
        check_received(_view(groups, _THERE, "there", case.site), request, _HERE)
    except Refused as refusal:
        rule = rule or refusal.why or refusal.what
    return CaseResult(name, case.expect, "deny" if rule else "allow", rule)


def _view(groups: tuple[Group, ...], site: SiteId, name: str, jurisdiction: str, *others: RemoteSite) -> View:
    return View(ViewChange(site, name, jurisdiction, is_draining=False, sites=others, groups=groups))
