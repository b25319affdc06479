"""Residency labels that policies of the catalog add to a request, beside its own and the model's.

A policy only restricts, so a site that has not received the newest one still enforces all others. The site that
the application calls forwards the allowed jurisdictions as the request's label; each later site adds its own
policies.
"""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.read_only_dataclass import read_only
from agent.wire.catalog_documents import Policy
from agent.wire.documents.application import ApplicationEntry
from agent.wire.residency_matching import Group, covers, is_within

PATTERNS_CACHED_MAX = 4096


class PolicyLabel(Struct):
    """A residency label that a policy puts on a request."""

    policy: str
    label: tuple[str, ...]


@read_only
class RequestOrigin:
    """Where and by whom a request entered the cluster, as far as known here."""

    jurisdiction: str
    """Jurisdiction of the site that the application called; empty = unknown, then only policies without
    ``origins`` apply."""
    application: str | None
    """Name that belongs to the token (``serving.token_authentication.LOCAL``: no token); None = unknown."""
    is_call: bool = False
    """True for a call by the code of a model. No earlier site has enforced the called model's policies, so a policy
    also applies if the origin or application is unknown here."""


def applicable_policies(
    policies: Iterable[Policy], groups: Sequence[Group], model: str, origin: RequestOrigin, bases: Iterable[str] = ()
) -> tuple[Policy, ...]:
    """Return the policies that apply to a request for ``model``; an adapter also has those of its ``bases``."""
    names = (model, *bases)
    return tuple(policy for policy in policies if any(_applies(policy, groups, name, origin) for name in names))


def policy_labels(policies: Iterable[Policy]) -> tuple[PolicyLabel, ...]:
    """Return the residency labels of the policies."""
    return tuple(PolicyLabel(policy.name, policy.answer_in) for policy in policies if policy.answer_in)


def application_labels(entry: ApplicationEntry | None) -> tuple[PolicyLabel, ...]:
    """Return the residency of an application's entry, which acts like a policy."""
    if entry is None or not entry.residency:
        return ()
    return (PolicyLabel(f"application.{entry.name}", entry.residency),)


def require_label(policies: Iterable[Policy], label: Sequence[str]) -> None:
    """Check that the request has a label of its own if a policy requires one.

    Raises:
        Refused: a policy requires a label, and there is none.
    """
    for policy in policies:
        if policy.needs_label and not label:
            raise Refused(
                "the request has no residency label",
                why=f"policy {policy.name} requires one",
                mend="send a header that says where it may be answered, such as Atoll-Residency: DE,FR",
            )


def forwarded_label(label: tuple[str, ...], bounds: Sequence[PolicyLabel], groups: Sequence[Group]) -> tuple[str, ...]:
    """Return the label of the forwarded request: what its own label and all policies allow.

    Raises:
        Refused: there are none. An empty label would mean "anywhere".
    """
    labels = [residency for residency in (label, *(bound.label for bound in bounds)) if residency]
    if not bounds:
        return label
    names = dict.fromkeys(name for residency in labels for name in _with_members(residency, groups))
    common = tuple(name for name in names if all(covers(residency, name, groups) for residency in labels))
    if not common:
        names_text = ", ".join(bound.policy for bound in bounds)
        raise Refused(
            "no jurisdiction is left in which the request may be answered",
            why=f"its label and policies have none in common: {names_text}",
        )
    implied = {member for group in groups if group.name in common for member in group.members}
    implied -= {group.name for group in groups}  # two groups may name each other
    return tuple(name for name in common if name not in implied)


def _applies(policy: Policy, groups: Sequence[Group], model: str, origin: RequestOrigin) -> bool:
    if not policy.is_active or not _matches(policy.models, model):
        return False
    is_unknown = origin.is_call and not origin.jurisdiction
    if policy.origins and not (is_unknown or is_within(origin.jurisdiction, policy.origins, groups)):
        return False
    if not policy.applications:
        return True
    if origin.application is None:
        return origin.is_call
    return _matches(policy.applications, origin.application)


def _matches(patterns: Sequence[str], name: str) -> bool:
    return not patterns or any(_compiled(pattern).fullmatch(name) for pattern in patterns)


@lru_cache(PATTERNS_CACHED_MAX)
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(".*".join(re.escape(part) for part in pattern.split("*")), re.DOTALL)


def _with_members(label: Sequence[str], groups: Sequence[Group]) -> list[str]:
    return [*label, *(m for group in groups if group.name in label for m in group.members)]
