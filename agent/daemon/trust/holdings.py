"""Finds the sites that depend on another one for their certificates or their connections."""

from agent.config.holding_kinds import GUESTS, RENEWALS, HoldingKind
from agent.daemon.core.holdings import Change, Finder
from agent.daemon.core.site_names import name_of
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.foundation.ids import SiteId
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.site.site import Site


def dependent_sites(site: Site) -> dict[HoldingKind, Finder]:
    """For ``Feature.holdings``."""

    def all_but(target: SiteId) -> list[str]:
        return [name_of(site, other) for other in (site.me, *site.swim.members()) if other != target]

    def renewals(target: SiteId, _: Change) -> list[str]:
        retired = retired_issuers(site)
        issuers = {holder.site for key, holder in site.trust.holders().items() if key not in retired}
        return all_but(target) if issuers == {target} else []

    def guests(target: SiteId, _: Change) -> list[str]:
        records = (site.swim.record, *(member.record for member in site.swim.members().values()))
        return all_but(target) if [record.site for record in records if not is_hidden(record)] == [target] else []

    return {RENEWALS: renewals, GUESTS: guests}
