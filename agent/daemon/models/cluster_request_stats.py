"""Collects each site's recent request counts by model, on demand.

A site answers for itself from ``RecentModelRequests``. The answer has the number of requests, their duration and their
failures, and nothing about their content.
"""

import asyncio
from collections.abc import Collection, Mapping
from math import inf
from typing import Any

from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.site_names import living_names
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.models.recent_requests import SAMPLE_S, SAMPLES, RecentModelRequests
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.site.site import Site
from agent.wire.answers.models import ModelRequests, RequestMetrics
from agent.wire.gateway_control_messages import model_key
from agent.wire.question_types import ModelQuery
from agent.wire.questions import MODEL_REQUESTS

MODELS_TOLD_MAX = 200
"""Most models in an answer about all of them, the most recently used first: about 12 KB."""
WAIT_S = 3.0
"""An operator is waiting; a site that answers later is shown the next time."""
_SUMS = ("requests", "errors", "p99_ms")
_SERIES = ("requests_by_sample", "p99_ms_by_sample")
KEPT_MAX = 16
"""Models whose figures are kept until the next sample."""


class ClusterModelRequests:
    """The figures of all sites, as old as one sample at most."""

    def __init__(
        self, site: Site, questions: SiteQuestions, recent: RecentModelRequests, started_at: float = -inf
    ) -> None:
        """``recent``: this site's own. ``started_at``: when this site started, in monotonic seconds."""
        self._started_at = started_at
        self._site, self._questions, self._recent = site, questions, recent
        self._kept: dict[str, tuple[float, asyncio.Task[FleetAnswers[dict[str, RequestMetrics]]]]] = {}

    async def answer(self, arguments: Mapping[str, Any], by: str) -> ModelRequests:  # noqa: ARG002 - all may know
        """This site's figures of the versions of one ``model``, with each sample, or else the sums of all."""
        name, now = arguments.get("model"), monotonic_s()
        versions = {
            model_key(*version): version for version in self._site.versions.all_versions() if name in (None, version[0])
        }
        used = [key for key in self._recent.used(now) if key in versions][:MODELS_TOLD_MAX]
        reply = ModelRequests(models={})
        for key in used:
            figures = _figures(self._recent.total(key, now))
            figures.per_s = round(self._recent.rate(key, now, self._started_at), 4)
            if name is not None:
                _add_series(figures, self._recent.series(key, now))
            reply.models[":".join(versions[key])] = figures
        if name is not None:
            reply.timed = {versions[key][1]: count for key, count in self._recent.timed.items() if key in versions}
        return reply

    def asked(self) -> list[str]:
        """The other sites that are asked about all models: of a large fleet a sample, the same each time."""
        return sort_for_sample(living_names(self._site))[:LISTED_MAX]

    async def by_site(
        self, model: str = "", sites: Collection[str] | None = None
    ) -> FleetAnswers[dict[str, RequestMetrics]]:
        """The answers of ``sites``, or else of this one and those of ``asked``."""
        now = monotonic_s()
        for known, (asked_at, _) in tuple(self._kept.items()):
            if now - asked_at >= SAMPLE_S or len(self._kept) > KEPT_MAX:
                del self._kept[known]
        key = f"{model} {hash(frozenset(sites or ()))}"
        if key not in self._kept:
            asking = asyncio.create_task(self._ask_all(model, sites), name="figures of the models")
            self._kept[key] = now, asking
        return await shield(self._kept[key][1])

    async def _ask_all(self, model: str, sites: Collection[str] | None) -> FleetAnswers[dict[str, RequestMetrics]]:
        names = [self._site.identity.claims.name, *sort_for_sample(living_names(self._site))]
        offline = self._questions.list_offline()  # a stopped site no longer says what it serves
        if sites is not None:
            names = [name for name in names if name in sites]
            offline = offline + [name for name in sites if name not in names]
        arguments: ModelQuery = {"model": model} if model else {}

        async def ask(name: str) -> dict[str, RequestMetrics]:
            reply = await self._questions.ask(name, MODEL_REQUESTS, arguments)
            return checked(reply.models)

        return await ask_fleet(names, ask, offline=offline, wait_s=WAIT_S, sites_max=1 + LISTED_MAX)


def checked(reply: object) -> dict[str, RequestMetrics]:
    """Validate another site's answer: keep only known keys with numbers, of a limited number of models."""
    found: dict[str, RequestMetrics] = {}
    if not isinstance(reply, dict):
        return found
    for model, given in list(reply.items())[:MODELS_TOLD_MAX]:
        figures = given if isinstance(given, dict) else {}
        sums = {key: figures.get(key) for key in _SUMS}
        series = {key: figures[key] for key in _SERIES if key in figures}
        if all(map(_is_number, sums.values())) and all(map(_is_series, series.values())):
            rate = {"per_s": figures["per_s"]} if _is_number(figures.get("per_s")) else {}
            found[model] = RequestMetrics.read(sums | series | rate)
    return found


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value >= 0


def _is_series(values: object) -> bool:
    return (
        isinstance(values, list)
        and len(values) == SAMPLES
        and all(value is None or _is_number(value) for value in values)
    )


def _figures(counts: RequestCounts) -> RequestMetrics:
    return RequestMetrics(requests=counts.requests, errors=counts.errors, p99_ms=round(counts.percentile_ms(99), 3))


def _add_series(figures: RequestMetrics, samples: list[RequestCounts]) -> None:
    assert len(samples) == SAMPLES
    figures.requests_by_sample = [counts.requests for counts in samples]
    figures.p99_ms_by_sample = [round(counts.percentile_ms(99), 3) or None for counts in samples]
