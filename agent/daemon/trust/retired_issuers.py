"""Finds the issuers that an admin has retired."""

from agent.site.site import Site
from agent.wire.documents.retired_issuer import ID_DIGITS, RetiredIssuer


def retired_issuers(site: Site) -> frozenset[bytes]:
    """Return the ids of their keys. If no other issuer is left, none counts as retired, so that sites can renew."""
    named = {one.name for one in site.catalog.of_kind(RetiredIssuer) if one.is_active}
    issuers = site.trust.holders()
    retired = frozenset(key for key in issuers if key.hex()[:ID_DIGITS] in named)
    return retired if len(retired) < len(issuers) else frozenset()
