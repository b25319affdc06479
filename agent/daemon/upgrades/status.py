"""Shows the upgrade of the agent to the operator."""

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.wave_report import own_progress, report_checks, wave_report
from agent.drivers.system.clock import monotonic_s
from agent.logic.site.site import Site
from agent.wire.answers.upgrades import ReleaseReport, ReleaseState, Upgrade
from agent.wire.answers.waves import WaveSite
from agent.wire.catalog_documents import RESTART_P99_RATIO_MAX
from agent.wire.membership_records import RolloutProgress


class AdminUpgrade:
    """Reads one site's view of the upgrade."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def upgrade(self) -> Upgrade:
        """The version that runs here, and the newest release."""
        upgrade = self._site.upgrade
        if (release := upgrade.newest()) is None:
            return Upgrade(version=upgrade.program.version, release=None)
        part, terms, sites = upgrade.part, release.rollout, upgrade.peers_of(release, monotonic_s())
        if part is not None:
            sites[part.me] = part.as_peer(self._site.identity.claims.name)
        report = wave_report(terms, release.version, sites, _add_restart, me=self._site.me)
        trials = [site.trial for site in sites.values() if site.trial]
        own = ReleaseState(
            version=release.version,
            is_withdrawn=release.is_withdrawn,
            is_paused=terms.is_paused,
            waves_percent=list(terms.waves),
            observe_s=terms.observe_s,
            patience_s=terms.patience_s,
            here=own_progress(part, "it is not among the sites"),
            checks=report_checks(terms, trials, RESTART_P99_RATIO_MAX),
        )
        return Upgrade(version=upgrade.program.version, release=ReleaseReport.merge(own, report))

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(self.upgrade())

        return [PageRoute("viewer", web.get("/1/upgrade", open_to_members(show)))]


def _add_restart(site: WaveSite, told: RolloutProgress) -> None:
    site.is_up = told.is_up
