"""Shows rollouts to the operator and as metrics."""

from dataclasses import fields

from aiohttp import web

from agent.catalog.rollout import GONE_BACK, RolloutPeer, SiteRollout, late_sites
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import PageRoute
from agent.drivers.system.clock import monotonic_s
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.site.site import Site
from agent.wire.catalog_documents import Deployment
from agent.wire.documents.file_tables import RolloutTable
from agent.wire.membership_records import Gate, RolloutProgress, Stage

METRICS_MAX = 32
"""Rollouts with a metric of their own, because the message to the gateway is bounded."""


class AdminRollouts:
    """Reads one site's rollouts."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def rollouts(self, model: str) -> list[Json]:
        """Rollouts in progress or ended; an empty ``model`` matches all.

        Keys: model, version, previous, established (the version that serves until the new one has
        proved itself), is_stopped (it has failed, here or elsewhere), terms (as in a catalog file),
        waves [[{name, presence, stage, requests, errors, p99_ms, gate}]] as each site tells of itself,
        late (names of slow sites that are no longer waited for), and here {stage, reason, waiting, patience_left_s,
        requests, errors, p99_ms} as this site knows itself.
        """
        running = self._site.site_blobs.rollouts.running()
        return [self._row(one) for one in running if model in ("", one.model)]

    def metrics(self) -> str:
        """This site's stage in each rollout, in the Prometheus text format."""
        samples = {}
        for model, part in sorted(self._site.site_blobs.rollouts.parts.items())[:METRICS_MAX]:
            version, stage = part.version.partition(":")[2], part.state.stage.name.lower()
            samples[f'model="{model}",version="{version}",stage="{stage}"'] = 1
        return metric_family("atoll_rollout_stage", "gauge", "This site's part in a rollout", samples)

    def _row(self, deployment: Deployment) -> Json:
        rollouts, terms = self._site.site_blobs.rollouts, deployment.rollout
        assert terms is not None
        part, others = rollouts.parts.get(deployment.model), rollouts.peers(deployment)
        stages = {one.stage for one in others.values()}
        if part is not None:
            stages.add(part.state.stage)
        is_stopped = bool(stages & {Stage.FAILED, Stage.STOPPED})
        has_ended = Stage.ENDED in stages and not is_stopped
        planned = rollouts.planned_waves(deployment)
        own = {} if part is None else {part.me: part.as_peer(self._site.identity.claims.name)}
        sites = others | own
        return {
            "late": [one.name for one in late_sites([[sites[s] for s in wave] for wave in planned])],
            "model": deployment.model,
            "version": deployment.version,
            "previous": terms.previous,
            "established": deployment.version if has_ended else terms.previous,
            "is_stopped": is_stopped,
            "terms": {one.name: getattr(terms, one.name) for one in fields(RolloutTable)},
            "waves": [[self._site_row(part, others.get(site)) for site in wave] for wave in planned],
            "here": _own_row(part),
        }

    def _site_row(self, part: SiteRollout | None, peer: RolloutPeer | None) -> Json:
        if peer is None:
            assert part is not None
            return _progress_row(self._site.identity.claims.name, "this site", part.trial)
        return _progress_row(peer.name, peer.presence, peer.trial)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(request: web.Request) -> web.Response:
            return answer({"rollouts": self.rollouts(request.query.get("model", ""))})

        return [PageRoute("viewer", web.get("/1/rollouts", show))]


def _progress_row(name: str, presence: str, trial: RolloutProgress | None) -> Json:
    progress = RolloutProgress(b"", Stage.WAITING) if trial is None else trial
    gate = "" if progress.gate is Gate.NONE else progress.gate.name.lower()
    return {
        "name": name,
        "presence": presence,
        "stage": progress.stage.name.lower(),
        "requests": progress.requests,
        "errors": progress.errors,
        "p99_ms": progress.p99_ms,
        "gate": gate,
    }


def _own_row(part: SiteRollout | None) -> Json:
    if part is None:
        return {
            "stage": "outside",
            "reason": "",
            "waiting": "it is not meant by the deployment",
            "requests": 0,
            "errors": 0,
            "p99_ms": 0.0,
            "patience_left_s": None,
        }
    state, counts = part.state, part.counts
    waiting = "" if state.stage in GONE_BACK else part.why_waiting
    return {
        "stage": state.stage.name.lower(),
        "reason": state.reason,
        "waiting": waiting,
        "requests": counts.requests,
        "errors": counts.errors,
        "p99_ms": counts.p99_ms,
        "patience_left_s": part.patience_left_s(monotonic_s()),
    }
