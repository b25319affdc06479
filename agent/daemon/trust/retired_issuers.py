"""Finds the issuers that an admin has retired, and spreads the certificates that replace theirs."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from agent.daemon.core.state_machine_driver import Driver
from agent.foundation.ids import SiteId
from agent.logic.membership.roster import LOST
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import SyncRequested
from agent.wire.documents.retired_issuer import ID_DIGITS, RetiredIssuer
from agent.wire.question_types import KnownIssuers

SYNCS_MAX = 2
"""All sites choose the same issuers, at which the certificates meet; the second is for sites that miss the first."""


def retired_issuers(site: Site) -> frozenset[bytes]:
    """Return the ids of their keys. If no other issuer is left, none counts as retired, so that sites can renew."""
    named = {issuer.name for issuer in site.catalog.of_kind(RetiredIssuer) if issuer.is_active}
    issuers = site.trust.holders()
    retired = frozenset(key for key in issuers if key.hex()[:ID_DIGITS] in named)
    return retired if len(retired) < len(issuers) else frozenset()


async def sync_certificates(driver: Driver, _: Mapping[str, Any], by: str) -> KnownIssuers:  # noqa: ARG001 - the same for all
    """Begin to exchange certificates with the working issuers; regular syncs take minutes to spread them.

    Answers with this site's ``issuer``, and ``members``: how many running members it knows with each issuer.
    """
    site, retired = driver.site, retired_issuers(driver.site)
    running = {key for key, member in site.swim.members().items() if member.state not in LOST}
    issuers = {SiteId(holder.site) for key, holder in site.trust.holders().items() if key not in retired}
    for issuer in sorted(issuers & running)[:SYNCS_MAX]:
        driver.feed(SyncRequested(issuer))
    return KnownIssuers(
        issuer=site.identity.issuer.hex(),
        members=dict(Counter(identity.issuer.hex() for identity in map(site.identities.get, running) if identity)),
    )
