"""How much of each limit is used, for ``atoll doctor``; only limits that an operator can influence."""

from typing import NamedTuple

from agent.daemon.core.findings import Finding
from agent.daemon.core.findings import Scope as FindingScope
from agent.logic.serving.token_store import TOKENS_MAX
from agent.logic.site.model_load_overrides import OVERRIDES_MAX
from agent.logic.site.site import Site
from agent.wire.limits import DOCUMENTS_IN_USE_MAX, DOCUMENTS_MAX, FLEET_TOKENS_MAX, MEMBERS_MAX, TRUST_ENTRIES_MAX
from agent.wire.residency_matching import GROUPS_MAX

ADVICE_SHARE = 0.7
"""From this share on ``atoll doctor`` names the limit; at the usual growth there are months left to
act."""
PROBLEM_SHARE = 0.9


class LimitUsage(NamedTuple):
    """How much of one limit is used."""

    what: str
    used: int
    most: int
    mend: str
    scope: FindingScope = "cluster"


def uses(site: Site, tokens_here: int) -> list[LimitUsage]:
    """The use of every limit; ``tokens_here``: number of valid tokens that only this site knows."""
    catalog = site.catalog
    fleet = catalog.count_tokens()
    return [
        LimitUsage(
            "catalog documents in use",
            catalog.in_use,
            DOCUMENTS_IN_USE_MAX,
            "atoll model retire NAME:VERSION, for versions that nobody will want again",
        ),
        LimitUsage(
            "catalog documents and jobs",
            len(catalog),
            DOCUMENTS_MAX,
            "what is retired or cancelled goes after 400 days: retire versions, and submit fewer jobs",
        ),
        LimitUsage(
            "sites", len(site.identities), MEMBERS_MAX, "atoll site revoke NAME, for sites that are gone permanently"
        ),
        LimitUsage(
            "trust log entries",
            site.trust.height,
            TRUST_ENTRIES_MAX,
            "it only grows; do not revoke a site that will join again under its name, since that replaces its old key",
        ),
        LimitUsage("groups of jurisdictions", len(site.trust.groups), GROUPS_MAX, "atoll trust lists them"),
        LimitUsage("tokens for the fleet", fleet, FLEET_TOKENS_MAX, "atoll app token revoke NAME --fleet"),
        LimitUsage(
            "tokens of this site", tokens_here, TOKENS_MAX, "atoll app token revoke NAME, or use --fleet", "site"
        ),
        LimitUsage(
            "loads and unloads",
            len(site.site_blobs.overrides),
            OVERRIDES_MAX,
            "atoll model load NAME forgets all that unload versions of that model",
            "site",
        ),
    ]


def checks(found: list[LimitUsage]) -> list[Finding]:
    """One finding for each limit that is nearly reached, else one for all."""
    near = [usage for usage in found if usage.used >= ADVICE_SHARE * usage.most]
    if not near:
        top = max(found, key=lambda usage: usage.used / usage.most)
        evidence = f"none of {len(found)} limits is near; the nearest: {_use_text(top)}"
        return [Finding("limits", "ok", evidence)]
    return [
        Finding(
            "limits",
            "advice" if usage.used < PROBLEM_SHARE * usage.most else "problem",
            _use_text(usage),
            usage.mend,
            usage.scope,
            title=f"limit of {usage.what}",
        )
        for usage in near
    ]


def _use_text(one: LimitUsage) -> str:
    return f"{one.used:,} of {one.most:,} {one.what}"
