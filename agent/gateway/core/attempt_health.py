"""Passes the outcomes of runs and forwards to ``serving.outlier_detection``, and reports what fails."""

from collections.abc import Iterator
from itertools import islice

from agent.drivers.system.clock import monotonic_s
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, Run
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.logic.routing.decisions.attempt_log import Attempt as LogEntry
from agent.logic.routing.router import Router
from agent.logic.routing.site_selection import Host
from agent.logic.serving.error_responses import UNAVAILABLE
from agent.logic.serving.outlier_detection import Attempt, OutlierDetection
from agent.logic.serving.request_endings import BAD_GATEWAY, FAULTS, Ending
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.gateway_control_messages import KNOWN_MAX, FailingModel


class AttemptHealth:
    """The health of each model at this site and at others, as this site's requests have found it."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self.detection = router.latency.health
        self._engines = router.latency.engines
        self._has_engines = False
        """Whether any request has been for an engine. Until then, no request pays for looking one up."""
        self._workers = OutlierDetection[tuple[int, bytes]]()
        """By a worker's index and a model's key."""

    def begin(self, request: InferenceRequest, site: SiteId, entry: LogEntry, outcome: RequestOutcome) -> Attempt[Host]:
        """Note that a site gets the request, and follow the pieces of its answer."""
        host = site, request.routing.model.key
        attempt = entry.health = self.detection.begin(
            host, request.application, outcome.begun_s, entry.earlier, is_stream=request.is_stream
        )
        if request.routing.model.kind.passes_through and (engine := self._find_engine(host)) is not None:
            self._has_engines = True
            self._engines.start_trial(engine, outcome.begun_s)
        if request.is_stream or request.wants_last_only:
            outcome.on_piece = lambda: self.detection.heard(attempt, monotonic_s())
        return attempt

    def avoid_failing_workers(self, run: Run, now_s: float) -> None:
        """Set the workers that the run gets only if there is no other."""
        if self._workers.troubled:
            request = run.request
            run.avoided_workers = frozenset(
                index
                for index, key in self._workers.troubled
                if key == request.model.key and self._workers.rest_s((index, key), now_s, request.application)
            )

    def end_run(self, attempt: Attempt[Host], outcome: RequestOutcome, worker: int | None) -> None:
        """As ``end``, for a run at this site, which also counts for or against its worker."""
        self.end(attempt, outcome)
        if worker is None or not (self._workers.troubled or outcome.ending in FAULTS):
            return
        turn = self._workers.begin((worker, attempt.host[1]), attempt.application, outcome.begun_s)
        self._workers.end(turn, outcome.ending, outcome.begun_s + outcome.took_s, _describe(outcome))

    def forget_worker(self, index: int) -> None:
        """Drop the failures of a worker that has ended."""
        for host in [host for host in self._workers.troubled if host[0] == index]:
            self._workers.forget(host)

    def end(self, attempt: Attempt[Host], outcome: RequestOutcome) -> None:
        """Note how the attempt has ended."""
        self._end_for_model(attempt, outcome)
        if not self._has_engines:
            return
        engine, is_answered = self._find_engine(attempt.host), outcome.ending is Ending.ANSWERED
        if engine is not None and (is_answered or (attempt.failure and not attempt.is_excused)):
            turn = self._engines.begin(engine, attempt.host[1].hex(), outcome.begun_s)
            ending = Ending.ANSWERED if is_answered else Ending.FAILED
            self._engines.end(turn, ending, outcome.begun_s + outcome.took_s, is_grave=attempt.is_grave)

    def _find_engine(self, host: Host) -> Host | None:
        """Return the host of ``SiteLatency.engines``; None for a model that shares no engine with adapters."""
        site, key = host
        model = self._router.view.known.get(key)
        return (site, model.queue_key) if model is not None and (model.base_key or model.kind.engine) else None

    def _end_for_model(self, attempt: Attempt[Host], outcome: RequestOutcome) -> None:
        now_s = outcome.begun_s + outcome.took_s
        ending = outcome.ending
        if ending is Ending.ANSWERED:
            if self.detection.troubled and self.detection.is_out(attempt.host, attempt.application):
                self._router.recovered(*attempt.host)
            self.detection.end(attempt, ending, now_s)
            return
        if outcome.is_unsent:
            ending = Ending.OVERLOADED  # the site as a whole is set aside, until a health check reaches it
        elif outcome.status == UNAVAILABLE and outcome.is_from_model:
            ending = Ending.FAILED  # the site had room for it
        elif ending is Ending.OVERLOADED and outcome.is_from_model and self.detection.note_refusal(attempt, now_s):
            ending = Ending.FAILED
        self.detection.end(attempt, ending, now_s, _describe(outcome), is_grave=outcome.is_lost)

    def failing(self, now_s: float) -> tuple[FailingModel, ...]:
        """Return ``Traffic.failing``, this site's models first."""
        here = self._router.view.site
        return tuple(islice(sorted(self._failing(now_s), key=lambda model: model.site != here), KNOWN_MAX))

    def _failing(self, now_s: float) -> Iterator[FailingModel]:
        view = self._router.view
        workers = {
            worker.host[1]: worker.why
            for worker in self._workers.outliers(now_s)
            if any(self._workers.rest_s(worker.host, now_s, name) for name in self._workers.troubled[worker.host])
        }
        for outlier in self.detection.outliers(now_s):
            site, key = outlier.host
            if site == view.site:
                is_shown = key in view.local
                workers.pop(key, None)
            else:  # that site itself shows the rest
                is_served = key in view.known and site in view.sites and view.sites[site].served(key) is not None
                is_shown = is_served and not (outlier.is_outdated or outlier.is_excused)
            if is_shown:
                rest_s = self.detection.rest_s(outlier.host, now_s, LOCAL)
                fails_check = self.detection.is_failing(outlier.host, now_s)
                yield FailingModel(site, key, outlier.why, rest_s, outlier.is_outdated, fails_check=fails_check)
        for key, why in workers.items():
            yield FailingModel(view.site, key, why, is_one_worker=True)

    def render(self) -> str:
        """Return what fails in the Prometheus text format."""
        view = self._router.view
        samples = {}
        for failing in self.failing(monotonic_s()):
            if (model := view.known.get(failing.key)) is not None and not failing.is_one_worker:
                name = view.name if failing.site == view.site else view.sites[failing.site].name
                samples[f'model="{model.name}",version="{model.version}",served_by="{name}"'] = 1
        return metric_family("atoll_model_failing", "gauge", "Models that fail this site's requests", samples)


def _describe(outcome: RequestOutcome) -> str:
    """Say how an attempt has failed. The error's own text may quote the request."""
    if outcome.lacks_memory:
        return "its runs lack memory"
    if outcome.has_begun:
        return "its answers break off"
    if outcome.is_lost:
        return "its process or the connection ends during requests"
    if outcome.server and outcome.status == BAD_GATEWAY:
        return f"the model server at {outcome.server[:200]} refuses this site, lacks the model, or has no usable answer"
    if outcome.server:
        return f"requests to the model server at {outcome.server[:200]} end with status {outcome.status}"
    return f"it answers with status {outcome.status}"
