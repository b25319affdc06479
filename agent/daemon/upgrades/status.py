"""Shows the upgrade of the agent to the operator."""

from aiohttp import web

from agent.catalog.rollout import late_sites
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import PageRoute
from agent.drivers.system.clock import monotonic_s
from agent.site.site import Site
from agent.wire.membership_records import Gate, RolloutProgress, Stage


class AdminUpgrade:
    """Reads one site's view of the upgrade."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def upgrade(self) -> Json:
        """The version that runs here, and the newest release.

        Keys: version; release: None, or {version, is_withdrawn, is_paused, is_stopped, waves_percent, observe_s,
        patience_s, waves [[{name, presence, stage, is_up, gate}]], late (names of slow sites that are no longer waited
        for), here {stage, reason, waiting, patience_left_s}}.
        """
        upgrade = self._site.upgrade
        if (release := upgrade.newest()) is None:
            return {"version": upgrade.program.version, "release": None}
        part, terms, own = upgrade.part, release.rollout, self._site.identity.claims.name
        peers = upgrade.peers_of(release, monotonic_s())
        rows = {site: _row(peer.name, peer.presence, peer.trial) for site, peer in peers.items()}
        here: Json = {"stage": "outside", "reason": "", "waiting": "it is not among the sites", "patience_left_s": None}
        planned, sites = upgrade.planned_waves(release, peers), dict(peers)
        if part is not None:
            rows[self._site.me] = _row(own, "this site", part.trial)
            here = {
                "stage": part.state.stage.name.lower(),
                "reason": part.state.reason,
                "waiting": part.why_waiting,
                "patience_left_s": part.patience_left_s(monotonic_s()),
            }
            sites[part.me] = part.as_peer(own)
        waves = [[rows.pop(site) for site in wave] for wave in planned]
        if rows:  # they take no part
            waves = [*waves[:-1], [*(waves[-1] if waves else ()), *rows.values()]]
        stages = {row["stage"] for wave in waves for row in wave}
        return {
            "version": upgrade.program.version,
            "release": {
                "version": release.version,
                "is_withdrawn": release.is_withdrawn,
                "is_paused": terms.is_paused,
                "is_stopped": bool(stages & {"failed", "stopped"}),
                "waves_percent": list(terms.waves),
                "observe_s": terms.observe_s,
                "patience_s": terms.patience_s,
                "waves": waves,
                "here": here,
                "late": [one.name for one in late_sites([[sites[s] for s in wave] for wave in planned])],
            },
        }

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(self.upgrade())

        return [PageRoute("viewer", web.get("/1/upgrade", show))]


def _row(name: str, presence: str, trial: RolloutProgress | None) -> Json:
    told = RolloutProgress(b"", Stage.WAITING) if trial is None else trial
    return {
        "name": name,
        "presence": presence,
        "stage": told.stage.name.lower(),
        "is_up": told.is_up,
        "gate": "" if told.gate is Gate.NONE else told.gate.name.lower(),
    }
