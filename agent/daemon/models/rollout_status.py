"""Shows rollouts to the operator and as metrics."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, replace
from functools import partial
from itertools import chain

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.findings import Finding
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.wave_report import check_hold, own_progress, report_checks, wave_report
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.check_result import CheckResult
from agent.foundation.fleet_answers import Unanswered
from agent.logic.catalog.rollout import GONE_BACK, RolloutPeer, has_ended_elsewhere, is_rollout, rollout_id
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts
from agent.logic.catalog.rollout_conditions import NO_CONDITIONS
from agent.logic.site.site import Site
from agent.wire.answers.rollouts import ModelRollout, RolloutList, RolloutTerms
from agent.wire.answers.waves import ConditionCheck, OwnProgress, Waves, WaveSite
from agent.wire.catalog_documents import Deployment
from agent.wire.documents.file_tables import RolloutTable
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import TRIALS_PER_RECORD_MAX
from agent.wire.membership_records import Comparison, Condition, RolloutProgress, Stage
from agent.wire.question_types import Nothing
from agent.wire.questions import NOTHING, ROLLOUT_REASONS, VERDICTS, Answer, Question

METRICS_MAX = 32
"""Rollouts with a metric of their own, because the message to the gateway is bounded."""
MAY_BE_STUCK = ("unable", "trying", "comparing", "withheld")
ASKED_AT_ONCE, ASKING_S_MAX = 32, 5.0
"""An operator is waiting; the stage of a site that answers later stays ``withheld``."""
OUTSIDE_WAVES = {Comparison.RUNNING: "comparing", Comparison.NOT_BETTER: "declined", Comparison.BETTER: "accepted"}


class AdminRollouts:
    """Reads one site's rollouts."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def rollouts(self, model: str) -> list[ModelRollout]:
        """Rollouts in progress or ended; an empty ``model`` matches all."""
        rollouts = self._site.site_blobs.rollouts
        if not model:
            return [self._row(deployment) for deployment in rollouts.running()]
        deployment = rollouts.deployed.deployment(model)  # ``atoll apply`` asks for each of its entries
        return [self._row(deployment)] if deployment is not None and is_rollout(deployment) else []

    async def reasons(self, _arguments: Mapping[str, object], _by: str) -> dict[str, str]:
        """Tell another site why this one cannot try each ``MODEL:VERSION``."""
        rollouts, found = self._site.site_blobs.rollouts, {}
        for deployment in rollouts.running():
            if part := rollouts.part_in(deployment):
                is_unable = part.state.stage is Stage.UNABLE and part.comparison not in OUTSIDE_WAVES  # no verdicts
                held = part.why_held if part.serves_new else ""
                found[part.version] = self._why_not_served(deployment) or (part.why_waiting if is_unable else held)
        return found

    def _why_not_served(self, deployment: Deployment) -> str:
        """Unapproved code, or a server that lacks the model, fails no rollout, so its own state has no such reason."""
        item = self._site.site_models.items.get(model_key(deployment.model, deployment.version))
        if item is None:
            return ""
        lacks_server = item.version.kind.needs_upstream and item.stage == "loading"
        return item.reason if item.is_forbidden or lacks_server else ""

    def check_holds(self) -> Iterator[Finding]:
        """Advise of the rollouts that wait for a measurement."""
        rollouts = self._site.site_blobs.rollouts
        for model, part in rollouts.parts.items():
            deployment = rollouts.deployed.deployment(model) if part.why_held else None
            if deployment is None or deployment.rollout is None:
                continue
            dataset = deployment.rollout.better_on
            if part.serves_new or not dataset or rollouts.is_verdict_public(dataset):  # only an accepted one is held
                yield from check_hold(part, rollouts.peers(deployment), part.version, f"atoll rollout resume {model}")

    def metrics(self) -> str:
        """This site's stage in each rollout, in the Prometheus text format."""
        samples = {}
        for model, part in sorted(self._site.site_blobs.rollouts.parts.items())[:METRICS_MAX]:
            version, stage = part.version.partition(":")[2], part.state.stage.name.lower()
            samples[f'model="{model}",version="{version}",stage="{stage}"'] = 1
        return metric_family("atoll_rollout_stage", "gauge", "This site's part in a rollout", samples)

    def _row(self, deployment: Deployment) -> ModelRollout:
        rollouts, terms = self._site.site_blobs.rollouts, deployment.rollout
        assert terms is not None
        part, sites = rollouts.part_in(deployment), rollouts.peers(deployment)
        if part is not None:
            counts = part.counts
            exact = replace(part.trial, requests=counts.requests, errors=counts.errors, p99_ms=round(counts.p99_ms))
            sites = sites | {part.me: RolloutPeer(part.me, self._site.identity.claims.name, "alive", exact)}
        has_ended = has_ended_elsewhere({site.stage for site in sites.values()})
        has_ended = has_ended and not rollouts.is_held_despite_older(deployment)
        if has_ended:
            sites = {id_: self._complete_report(site, deployment) for id_, site in sites.items()}
        order = f"{deployment.model}:{deployment.version}"
        add_details = _add_comparison if terms.better_on else _add_counts
        report = wave_report(terms, order, sites, add_details, me=None if part is None else part.me)
        why_outside = "it is not meant by the deployment"
        if deployment.replicas_max:
            why_outside = (
                "it is not among the replicas" if sites else "no site has a replica; the first request begins it"
            )
        here = own_progress(part, why_outside)
        if part is not None and part.state.stage in GONE_BACK:
            here.waiting = ""
        elif part is not None:
            here.waiting = self._why_not_served(deployment) or here.waiting
        if part is not None and terms.better_on:
            _add_comparison(here, part.trial)
        _add_counts(here, NO_COUNTS if part is None else part.counts)
        version = rollouts.model(deployment.model, deployment.version)
        trials = rollouts.reports(deployment) + ([part.trial] if part else [])
        checks = report_checks(terms, trials, tests=Condition.GOLDEN if version and version.golden else NO_CONDITIONS)
        if terms.better_on:
            checks.append(_judge_comparison(report))
        return ModelRollout(
            is_stopped=report.is_stopped,
            is_held=report.is_held,
            waves=report.waves,
            late=report.late,
            checks=checks,
            model=deployment.model,
            version=deployment.version,
            previous=terms.previous,
            established=deployment.version if has_ended and not terms.better_on else terms.previous,
            terms=RolloutTerms(**{field.name: getattr(terms, field.name) for field in fields(RolloutTable)}),
            here=here,
        )

    def _complete_report(self, site: RolloutPeer, deployment: Deployment) -> RolloutPeer:
        """A site with many rollouts has no room to announce the ended ones, but it does announce what it serves."""
        member = self._site.swim.members().get(site.site)
        if site.trial is not None or member is None or len(member.record.trials) < TRIALS_PER_RECORD_MAX:
            return site
        if model_key(deployment.model, deployment.version) not in member.ready:
            return site
        return replace(site, trial=RolloutProgress(rollout_id(deployment), Stage.ENDED))

    def add_stopped(self, rows: list[ModelRollout]) -> None:
        """Add to each rollout's ``unanswered`` the stopped sites, which its waves leave out."""
        rollouts = self._site.site_blobs.rollouts
        for row in rows:
            deployment = rollouts.deployed.deployment(row.model)
            if deployment is not None and (stopped := rollouts.list_stopped(deployment)):
                row.unanswered = [*row.unanswered, Unanswered(reason="silent", why="it was stopped", sites=stopped)]

    def routes(self, questions: SiteQuestions | None = None) -> list[web.RouteDef]:
        """Routes of the admin API. With ``questions``, they ask for the verdicts that sites do not announce."""

        async def show(request: web.Request) -> web.Response:
            rows = self.rollouts(request.query.get("model", ""))
            if questions is not None:
                asked = rows if request.query.get("reasons") else []  # a page that polls must not call sites
                self.add_stopped(asked)
                await asyncio.gather(add_verdicts(rows, questions), add_reasons(asked, questions))
            return answer(RolloutList(rollouts=rows))

        return [PageRoute("viewer", web.get("/1/rollouts", open_to_members(show)))]


async def add_verdicts(rollouts: list[ModelRollout], questions: SiteQuestions) -> None:
    """Replace each stage ``withheld`` by what that site tells this one, which depends on the samples' residency."""
    for site, stage in await _ask_about(rollouts, questions, VERDICTS, lambda site: site.stage == "withheld"):
        if isinstance(stage, str) and stage in OUTSIDE_WAVES.values():
            site.stage = stage
    for rollout in rollouts:
        rollout.checks = [
            _judge_comparison(rollout) if check.condition == "better_on" else check for check in rollout.checks
        ]


def _judge_comparison(rollout: Waves) -> ConditionCheck:
    """Return the row of ``checks`` for ``better_on``. It reads only the shown stages, so it reveals no more."""
    stages = [site.stage for site in chain(*rollout.waves)]
    check = partial(ConditionCheck, condition="better_on", is_required=True)
    if accepted := sum(stage in ("accepted", "waiting", "trying", "passed", "ended") for stage in stages):
        return check(result=CheckResult.PASSED, sites=accepted, why="")
    if declined := stages.count("declined"):
        why = "it was not better, or did not prove it in time; see atoll learning status"
        return check(result=CheckResult.FAILED, sites=declined, why=why)
    why = "no site has told a verdict, which takes samples and labels; see atoll learning status"
    return check(result=CheckResult.NOT_MEASURED, sites=0, why=why)


async def add_reasons(rollouts: list[ModelRollout], questions: SiteQuestions) -> None:
    """Add ``reason`` to the other sites that cannot try a version."""

    def may_be_stuck(site: WaveSite) -> bool:
        return site.stage in MAY_BE_STUCK and site.presence != "this site"

    for site, reason in await _ask_about(rollouts, questions, ROLLOUT_REASONS, may_be_stuck):
        if reason:
            site.reason = str(reason)


async def _ask_about(
    rollouts: list[ModelRollout],
    questions: SiteQuestions,
    question: Question[Nothing, Answer],
    is_meant: Callable[[WaveSite], bool],
) -> list[tuple[WaveSite, object]]:
    """Return each site's row in a rollout with what it says of that version. The others join ``unanswered``."""
    meant = [[site for site in chain(*rollout.waves) if is_meant(site)] for rollout in rollouts]
    found = await ask_fleet(
        [site.name for site in chain(*meant) if site.presence != "away"],
        lambda name: questions.ask(name, question, NOTHING),
        offline=[site.name for site in chain(*meant) if site.presence == "away"],
        wait_s=ASKING_S_MAX,
        sites_max=None,
        at_once=ASKED_AT_ONCE,
    )
    told = []
    for rollout, sites in zip(rollouts, meant, strict=True):
        version = f"{rollout.model}:{rollout.version}"
        told += [(site, found.answers[site.name].get(version)) for site in sites if site.name in found.answers]
        named = {name for group in rollout.unanswered for name in group.sites}
        others = found.select([site.name for site in sites if site.name not in named])
        rollout.unanswered = [*rollout.unanswered, *others.list_unanswered()]
    return told


def _add_comparison(site: WaveSite | OwnProgress, of: RolloutProgress) -> None:
    """Also name the stage of a site that is outside the waves because of ``better_on``."""
    _add_counts(site, of)
    stage = "withheld" if of.is_withheld else OUTSIDE_WAVES.get(of.comparison)
    if stage and of.stage is Stage.UNABLE:
        site.stage = stage


def _add_counts(site: WaveSite | OwnProgress, of: RolloutProgress | RequestCounts) -> None:
    site.requests = of.requests
    site.errors = of.errors
    site.p99_ms = of.p99_ms
