"""How learning goes at each site: versions, samples, labels, comparisons, quality and drift.

Every member may ask. Where the origins of the samples forbid more, it learns only versions, and within the
residency verdicts.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from aiohttp import web

from agent.daemon.api.data_provenance import DerivedValue, derived, itemized
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding, for_each
from agent.daemon.core.site_names import living_names
from agent.daemon.models.rollout_status import OUTSIDE_WAVES
from agent.features.learning.daemon.comparisons import compared_here, sample_origins, serving
from agent.features.learning.daemon.dormant import render_metrics
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.logic.answers import FleetLearning, FromSite, SiteLearning, WorkerQuality
from agent.features.learning.logic.learning_messages import QUARTERS
from agent.features.learning.logic.learning_routes import DRIFT_PATH
from agent.features.learning.logic.unreported_sites import list_unreported
from agent.foundation.errors import AtollError
from agent.wire.answers.learning import (
    ComparisonMetrics,
    DatasetLearning,
    DatasetMetrics,
    DatasetVersions,
    LearningReport,
    Quality,
    ShownComparison,
)
from agent.wire.membership_records import Comparison
from agent.wire.origin import Origin
from agent.wire.questions import LEARNING

WAIT_S = 5.0
"""An operator is waiting; a site that answers later is shown the next time."""
_VERDICTS = {Comparison.RUNNING: "comparing", Comparison.BETTER: "better", Comparison.NOT_BETTER: "not better"}


class LearningOverview:
    """Answers for this site, and asks the others for the web UI."""

    def __init__(self, core: Core, worker: LearningSupervisor) -> None:
        self._core, self._worker = core, worker

    def routes(self) -> list[web.RouteDef]:
        """``/1/learning`` takes ``find``, a part of the sites' names, or ``site`` and ``history``, a data set.

        ``/1/own-learning`` takes ``history`` too, where ``*`` is every data set. ``/1/admin-learning`` is
        ``/1/learning`` with what only admins may see of this site.
        """

        async def own(request: web.Request) -> web.Response:
            report = await self._report(request.query.get("history"), may_ask_all=True)
            return answer(SiteLearning.merge(FromSite(site=self._core.site.identity.claims.name), report))

        return [
            LoginRoute("viewer", web.get("/1/own-learning", own)),
            PageRoute("viewer", web.get("/1/learning", itemized(self._of_sites))),
            PageRoute("admin", web.get("/1/admin-learning", self._of_sites)),
        ]

    async def answer(self, arguments: Mapping[str, Any], by: str) -> LearningReport:  # noqa: ARG002 - all members may know
        """Answer another site."""
        return await self._report(arguments.get("history"))

    async def verdicts(self, _arguments: Mapping[str, Any], _by: str) -> Json:
        """Tell another site how the comparison of each ``MODEL:VERSION`` stands, if the samples' origins allow it."""
        return {
            f"{own.candidate.name}:{own.candidate.version}": DerivedValue(
                OUTSIDE_WAVES.get(own.comparison), self._origins_of(terms.better_on), None, "verdict"
            )
            for terms, own in compared_here(self._core)
            if terms.better_on in self._worker.status["datasets"]  # otherwise the origins are unknown
        }

    def origins(self) -> list[Origin]:
        """Return the origins of the samples of all data sets."""
        status, settings = self._worker.status, self._core.settings
        names = {*status["datasets"], *(name for name, dataset in settings.datasets.items() if dataset.collect)}
        return sorted({origin for name in names for origin in self._origins_of(name)})

    def checks(self) -> Iterator[Finding]:
        """Yield the worker's problems, and the findings about drift, quality, answers and one-sided labels."""
        origins_by_problem: dict[str, tuple[Origin, ...]] = {}
        for name, status in self._worker.status["datasets"].items():
            origins = self._origins_of(name)
            origins_by_problem |= dict.fromkeys(status.get("problems", ()), origins)
            for code, evidence, remedy in _troubles(name, status):
                yield from for_each(code, "advice", [evidence], remedy, origins=origins)
        remedy = "see `atoll doctor` at that site, and docs/train/learning.md"
        for problem in self._worker.status["problems"]:
            what, _, why = problem.partition(": ")
            yield from for_each(
                "samples", "advice", [what], remedy, quote=why, origins=origins_by_problem.get(problem, ())
            )

    def metrics(self) -> str:
        """Return the drift levels and the numbers of quality alerts in the Prometheus text format."""
        levels, alerts = dict[str, float](), dict[str, float]()
        for name, status in self._worker.status["datasets"].items():
            if "drift" in status:
                labels = f'dataset="{name}",model="{status["model"]}"'
                levels[labels], kinds = (
                    status["drift"]["level"],
                    [alert["kind"] for alert in status["quality"]["alerts"]],
                )
                alerts |= {f'{labels},kind="{kind}"': kinds.count(kind) for kind in ("metric", "recall", "share")}
        return render_metrics(levels, alerts)

    def _origins_of(self, name: str) -> tuple[Origin, ...]:
        return sample_origins(self._core, self._worker.status, name)

    async def _report(self, history: object, *, may_ask_all: bool = False) -> LearningReport:
        rows, versions = [], serving(self._core)
        for name, status in self._worker.status["datasets"].items():
            origins = self._origins_of(name)
            names = DatasetVersions(dataset=name, serving=versions.get(name, []))
            row = DatasetLearning.merge(names, shown(status, has_figures=True))
            quality = WorkerQuality.read(status["quality"]) if row.quality else None
            if row.drift and (history == name or (may_ask_all and history == "*")):
                with suppress(AtollError):  # the last status is still worth showing while the worker restarts
                    details = await self._worker.call("GET", DRIFT_PATH.format(name=name))
                    row.drift.history = details["history"]
                    row.quality = quality = details["quality"] and WorkerQuality.read(details["quality"])
            if quality:
                numbered = shown_quality(quality, is_here=False)
                row.quality = derived(shown_quality(quality, is_here=True), origins, numbered, "samples")
            if row.problems:  # the reason of a problem may repeat a part of a request
                row.problems = [derived(text, origins, text.partition(": ")[0], "samples") for text in row.problems]
            row.residencies = sorted({origin.residency for origin in origins if origin.residency})
            bare = DatasetLearning.merge(names, shown(status, has_figures=False))
            bare.comparisons = derived(bare.comparisons, origins, _without_verdicts(bare.comparisons), "verdict")
            rows.append(derived(row, origins, bare))
        collecting = {name for name, dataset in self._core.settings.datasets.items() if dataset.collect}
        return LearningReport(datasets=rows, unreported=sorted(collecting - self._worker.status["datasets"].keys()))

    async def _of_sites(self, request: web.Request) -> web.Response:
        own = self._core.site.identity.claims.name
        query = request.query
        history = query.get("history", "")

        def is_meant(name: str) -> bool:
            return query.get("find", "") in name and query.get("site", name) == name

        async def ask(name: str) -> LearningReport:
            if name == own:
                return await self._report(history)
            return await self._core.questions.ask(name, LEARNING, LEARNING.arguments(history=history))

        names = [name for name in (own, *sorted(living_names(self._core.site))) if is_meant(name)]
        offline = filter(is_meant, self._core.questions.list_offline())
        found = await ask_fleet(names, ask, offline=offline, wait_s=WAIT_S)
        unreported = list_unreported(
            SiteLearning.merge(report, FromSite(site=name)) for name, report in found.answers.items()
        )
        return answer(
            FleetLearning(
                sites=[SiteLearning(site=name, datasets=report.datasets) for name, report in found.answers.items()],
                silent=[name for name in names[:LISTED_MAX] if name not in found.answers],
                unasked=len(names[LISTED_MAX:]),
                unanswered=found.list_unanswered() + unreported,
            )
        )


def shown(status: Json, *, has_figures: bool) -> DatasetMetrics:
    """Pick what is shown of the worker's status of a data set; figures that are withheld are None."""
    # Scripts and older sites take the first for the latest candidate.
    comparisons = sorted(status.get("comparisons", ()), key=lambda result: bool(result.get("is_previous")))
    figures = DatasetMetrics.read(status if has_figures else {})
    return DatasetMetrics(
        model=status["model"],
        samples=figures.samples,
        labelled=figures.labelled,
        model_labelled=figures.model_labelled,
        drift=figures.drift,
        quality=figures.quality,
        bias=figures.bias,
        waiting=figures.waiting,
        problems=figures.problems,
        account=figures.account,
        comparisons=[_show_comparison(result, has_figures=has_figures) for result in comparisons],
    )


def _show_comparison(result: Json, *, has_figures: bool) -> ShownComparison:
    comparison = ComparisonMetrics.read(result)
    figures = comparison if has_figures else ComparisonMetrics.read({})
    return ShownComparison(
        model=comparison.model,
        version=comparison.version,
        served=comparison.served,
        begun_s=comparison.begun_s,
        verdict=_VERDICTS.get(result["verdict"], "undecided"),
        is_previous=bool(comparison.is_previous),
        wins=figures.wins,
        losses=figures.losses,
        unlabelled=figures.unlabelled,
        obstacle=figures.obstacle,
        reason=figures.reason,
        metric=figures.metric,
        labels=figures.labels,
        model_labelled=figures.model_labelled,
        served_value=figures.served_value,
        candidate_value=figures.candidate_value,
        failures=figures.failures,
    )


def _without_verdicts(comparisons: list[ShownComparison]) -> list[ShownComparison]:
    """Previous versions are left out, because a site looks back at one only after the verdict "better"."""
    candidates = [ShownComparison.merge(comparison) for comparison in comparisons if not comparison.is_previous]
    for candidate in candidates:
        candidate.verdict = None
    return candidates


def shown_quality(quality: WorkerQuality, *, is_here: bool) -> Quality:
    """For other sites, number the classes that the model does not name: a label may be any text of this site."""
    # ``read`` copies the nested objects too.
    found = Quality.read({key: value for key, value in quality.items() if key not in ("public", "all_classes")})
    if is_here:
        if quality.all_classes is not None:
            found.versions = quality.all_classes
        return found
    public = {"", *QUARTERS, *quality.public}
    numbers: dict[str, str] = {}

    def alias(name: str) -> str:
        return name if name in public else numbers.setdefault(name, f"class #{len(numbers) + 1}")

    found.history = [*found.history]
    for row in (*found.versions, *found.history):
        row.recalls = {alias(name): recall for name, recall in row.recalls.items()}
    for alert in found.alerts:
        alert.name = alias(alert.name)
    found.shares = {alias(name): shares for name, shares in (found.shares or {}).items()}
    return found


def _troubles(name: str, status: Json) -> Iterator[tuple[str, str, str]]:
    """Yield the code, the evidence and the remedy of each finding about a data set. None of them names a class."""
    model, look = f"model {status['model']}", f"see atoll learning status {status['model']}"
    if status.get("drift", {}).get("since_s"):
        remedy = f"check the camera or the inputs; more samples are kept meanwhile: atoll label {name}"
        yield "drift", f"{model} drifts on data set {name}: its confidence is not as usual at this site", remedy
    if status.get("bias"):
        yield "label-bias", f"data set {name}: {status['bias']}", "see docs/train/learning.md"
    if account := status.get("account"):
        subject = f"model {account['model']} on data set {name}"
        if account["is_spent"]:
            evidence = (
                f"{subject} has lost its budget of {account['budget']:g} points against version {account['first']}"
            )
            yield "loss-budget", evidence, f"new versions now need proof; {look}, and check the job and its labels"
        elif account["obstacle"] and account["served"] != account["first"]:
            yield "loss-budget", f"the losses of {subject} are not measured: {account['obstacle']}", look
    alerts = status.get("quality", {}).get("alerts", ())
    if fall := next((alert for alert in alerts if alert["kind"] != "share"), None):
        what = fall.get("metric", status["quality"]["metric"]) if fall["kind"] == "metric" else "the recall of a class"
        change = f"{what} went from {fall['before']:.3g} to {fall['now']:.3g}"
        evidence = f"{model} has become worse on data set {name}: {change}"
        yield "quality", evidence + " (model-labelled)" * fall["is_model_labelled"], f"{look}; retrain or roll back"
    if move := next((alert for alert in alerts if alert["kind"] == "share"), None):
        change = f"the share of one prediction went from {move['before']:.1%} to {move['now']:.1%}"
        yield "answer-shares", f"{model} answers differently on data set {name}: {change}", f"{look}; check the inputs"
