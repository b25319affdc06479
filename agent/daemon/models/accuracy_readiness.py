"""Asks the sites of a deployment whether they can measure its conditions, so that a command can say so at once."""

import asyncio
import base64
from collections.abc import Iterator, Mapping
from dataclasses import replace

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.models.accuracy_check import find_obstacle, probe_obstacle
from agent.daemon.models.worker_plan import WorkerPlan
from agent.foundation.errors import Malformed
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.catalog.rollout import is_rollout
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import AccuracyRequirement
from agent.wire.answers.rollouts import AccuracyReadiness, AccuracySurveys, Baseline, SurveyedVersion
from agent.wire.catalog_documents import Deployment, ModelVersion, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Condition
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.questions import ACCURACY_READINESS, MODEL_REQUESTS

ASKING_S_MAX = 5.0
"""A person is waiting."""


class AccuracySurvey:
    """Asks and answers ``ACCURACY_READINESS``."""

    def __init__(self, site: Site, questions: SiteQuestions, plan: WorkerPlan) -> None:
        self._site = site
        self._questions = questions
        self.plan = plan
        """That of the present settings."""

    def find_obstacle(self, version: ModelVersion, judged: AccuracyRequirement) -> str:
        """Why this site's present settings do not let it measure a version; empty if they do."""
        return find_obstacle(self.plan, version, judged)

    async def answer(self, test: Mapping[str, object], _by: str) -> AccuracyReadiness:
        """The question brings the version's document, because a push asks before that has spread."""
        try:
            version = unpack(ModelVersion, base64.b64decode(str(test.get("version", ""))))
        except ValueError:
            raise Malformed("the version is not in base64") from None
        terms = Rollout(holdout=str(test.get("holdout", "")), target=str(test.get("target", "")))
        judged = self._site.site_blobs.plan_accuracy_test(version, terms)
        item = self._site.site_models.items.get(model_key(version.name, version.version))
        is_tested = item is not None and Condition.ACCURACY in item.tested
        is_ready = item is not None and item.stage == "ready"
        return AccuracyReadiness(
            obstacle=probe_obstacle(self.plan, version, judged),
            has_passed=is_tested and is_ready,
            has_failed=is_tested and not is_ready,
        )

    async def survey(self, deployment: Deployment, version: ModelVersion) -> SurveyedVersion:
        """Ask the sites that the deployment selects."""
        terms = deployment.rollout
        assert terms is not None
        packed = base64.b64encode(pack(replace(version, golden=""))).decode()
        test = ACCURACY_READINESS.arguments(version=packed, holdout=terms.holdout, target=terms.target)
        is_alive = dict(self._list_sites(deployment, version))
        found = await ask_fleet(
            sort_for_sample(name for name in is_alive if is_alive[name]),
            lambda name: self._questions.ask(name, ACCURACY_READINESS, test),
            offline=[name for name in is_alive if not is_alive[name]],
            wait_s=ASKING_S_MAX,
        )
        return SurveyedVersion(
            model=deployment.model,
            version=deployment.version,
            has_waves=is_rollout(deployment),
            is_undecided=is_rollout(deployment) and self._site.site_blobs.rollouts.is_undecided(deployment),
            sites=found.answers,
            unanswered=found.list_unanswered(),
        )

    async def count_baseline(self, model: str, number: str) -> Baseline:
        """Ask the same sites how many requests they have had for this version."""
        deployed = self._site.site_blobs.rollouts.deployed
        deployment = deployed.deployment(model)
        version = deployed.model(model, number)
        if deployment is None or version is None:
            return Baseline(requests=0, is_complete=False)
        is_alive = dict(self._list_sites(deployment, version))
        found = await ask_fleet(
            sort_for_sample(name for name in is_alive if is_alive[name]),
            lambda name: self._questions.ask(name, MODEL_REQUESTS, MODEL_REQUESTS.arguments(model=model)),
            wait_s=ASKING_S_MAX,
        )
        counts = [reply.timed.get(number, 0) for reply in found.answers.values() if reply.timed is not None]
        return Baseline(requests=max(counts, default=0), is_complete=len(counts) == len(is_alive))

    def _list_sites(self, deployment: Deployment, version: ModelVersion) -> Iterator[tuple[str, bool]]:
        """Yield the name of each site that the deployment selects, and whether it is alive."""
        site = self._site
        others = [(site.identities.get(key), member.state == "alive") for key, member in site.swim.members().items()]
        for identity, is_alive in ((site.identity, True), *others):
            if identity and selects(deployment, version.residency, place_of(identity.claims), site.identities.groups):
                yield identity.claims.name, is_alive

    def _list_tested(self) -> Iterator[tuple[Deployment, ModelVersion]]:
        deployed = self._site.site_blobs.rollouts.deployed
        for deployment in deployed.of_kind(Deployment):
            is_tested = deployment.is_active and deployment.rollout and deployment.rollout.accuracy_min
            if is_tested and (version := deployed.model(deployment.model, deployment.version)):
                yield deployment, version

    def check(self) -> Iterator[Finding]:
        """Name the versions without waves that this site serves without having measured their accuracy."""
        for deployment, version in self._list_tested():
            item = self._site.site_models.items.get(model_key(version.name, version.version))
            if item and item.stage == "ready" and not item.is_measured and not is_rollout(deployment):
                why = item.why_skipped or "it was loaded before accuracy_min was set"
                evidence = f"{version.name}:{version.version} is served here without that test: {why}"
                yield Finding("accuracy", "not_measured", evidence, readers=Audience.DOCTOR)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API. ``model``: only this one. ``without_waves``: only versions that had no rollout."""

        async def show(request: web.Request) -> web.Response:
            surveys = [
                self.survey(deployment, version)
                for deployment, version in self._list_tested()
                if request.query.get("model", "") in ("", deployment.model)
                and not (request.query.get("without_waves") and is_rollout(deployment))
            ]
            return answer(AccuracySurveys(surveys=await asyncio.gather(*surveys)))

        async def show_baseline(request: web.Request) -> web.Response:
            return answer(await self.count_baseline(request.query.get("model", ""), request.query.get("version", "")))

        return [
            LoginRoute("publisher", web.get("/1/rollouts/accuracy", show)),
            LoginRoute("publisher", web.get("/1/rollouts/baseline", show_baseline)),
        ]
