"""Makes the record of each request and run, and passes it to metrics, history, rollouts and the logs."""

from collections.abc import Mapping
from dataclasses import replace
from http import HTTPStatus

from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Busy
from agent.foundation.ids import SiteId
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.failed_and_slow_request_log import SLOW_S, RequestLog
from agent.gateway.core.forward_recorder import ForwardObservers
from agent.gateway.core.inference_dataclasses import InferenceRequest, Run
from agent.gateway.core.limit_stage import Permit
from agent.gateway.core.metrics import ApplicationMetrics
from agent.gateway.core.request_outcomes import NO_USAGE, Measurement, RequestOutcome
from agent.gateway.core.request_spans import Kind
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work_observer import StoppedWorkObserver
from agent.gateway.core.version_blame import RunCopy, VersionBlame
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import (
    CALL_LIMITED,
    CLIENT_ERROR,
    FORBIDDEN,
    OK,
    SERVER_ERROR,
    OverLimit,
    ShareUsedUp,
)
from agent.logic.serving.fair_queue import QueueTurn
from agent.logic.serving.named.model_names import load_version
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.target_verdict import meets_target
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.history_points import WHOLE_SITE
from agent.wire.residency_matching import is_within


class RequestRecorder:
    """Measures requests and their runs at this site; ``forward_recorder`` measures their forwards."""

    def __init__(
        self,
        state: SiteState,
        audit: ControlChannel,
        run_copy: RunCopy | None = None,
        late: StoppedWorkObserver | None = None,
    ) -> None:
        self._late = late
        self._blame = None if run_copy is None else VersionBlame(state, run_copy)
        self._state = state
        self.forward_observers = ForwardObservers(state, audit, late, self._span)
        self._log = RequestLog()

    def request(
        self, request_id: str, application: str, *, sender: SiteId | None = None, sent_tenant: str = LOCAL
    ) -> Measurement:
        """Count a request from its arrival to its answer; a failed or slow one gets a line in the log.

        ``sender``: the site that has forwarded it; ``sent_tenant``: the tenant that this site has named.
        """
        is_received = sender is not None
        metrics = self._state.metrics
        by_application = metrics.of_application(application)
        metrics.requests += 1
        metrics.received += is_received
        by_application.requests += 1

        def record(outcome: RequestOutcome) -> None:
            self._state.usage.under_way -= outcome.is_awaited
            if outcome.is_stopped and self._late is not None:
                if sender is not None:
                    self._late.keep(sender, sent_tenant, request_id, outcome)
                elif outcome.is_entry and (outcome.ending is Ending.STOPPED or outcome.is_cut_short):
                    self._late.bill(outcome)
            if outcome.account:
                self._settle(outcome)
            status = _counted_status(outcome)
            is_failed = status >= CLIENT_ERROR
            self._state.history.note(WHOLE_SITE, status, outcome.took_s, is_received=is_received)
            metrics.errors += is_failed
            by_application.errors += is_failed
            if outcome.is_entry:
                self._count_usage(outcome, by_application)
            if outcome.status == FORBIDDEN:
                model = outcome.model
                subject = "a request" if model is None else f"{model.name}:{model.version}"
                what, _, why = outcome.error.partition("; ")
                self._state.refusals.note(subject, application, why or what)
            if outcome.model is not None and not outcome.is_limited:
                self._record(request_id, outcome.model, outcome, is_received=is_received)
                if outcome.trace is not None:
                    attributes = {"atoll.application": application}
                    self._span("server", "infer", request_id, outcome.model, outcome, attributes)

        return Measurement(RequestOutcome(application, is_entry=not is_received), record)

    def _count_usage(self, outcome: RequestOutcome, metrics: ApplicationMetrics) -> None:
        if outcome.usage is not NO_USAGE:
            metrics.add_tokens(outcome.usage)
        if outcome.account not in self._state.applications:
            self._state.usage.note(outcome, wall_s())
            return
        entry = self._state.applications[outcome.account]
        has_met = None
        if outcome.is_cut_off or not (outcome.is_limited or outcome.is_rejected):
            # A request that ends at its deadline without any token has missed every target.
            ending = Ending.STOPPED if outcome.is_cut_short and outcome.has_begun else outcome.ending
            has_met = meets_target(entry, ending, outcome.first_s, outcome.took_s)
            metrics.target_met += has_met is True
            metrics.target_missed += has_met is False
        view = self._state.router.view
        is_turned_away = outcome.status == FORBIDDEN or outcome.is_limited
        is_outside = is_turned_away and not is_within(view.jurisdiction, entry.residency, view.groups)
        self._state.usage.note(
            outcome, wall_s(), residency=entry.residency, is_refused_outside=is_outside, has_met_target=has_met
        )

    def note_unread(self, application: str, status: int) -> None:
        """Count the usage of a request that was refused before its model was known."""
        outcome = RequestOutcome(application, account=application, status=status, ending=ending_of(status))
        self._count_usage(outcome, self._state.metrics.of_application(application))

    def admit(self, routing: RoutingRequest, outcome: RequestOutcome) -> Permit | None:
        """Count a request against its application's limits where it enters the fleet; return what it holds of them.

        If the permit has a ``wait``, ``wait_for_slot`` must follow.

        Raises:
            OverLimit: it exceeds one.
            Busy: the site is retired.
        """
        outcome.routing = routing
        outcome.model = routing.model
        outcome.requested = routing.model.name
        usage = self._state.usage
        if outcome.is_entry and usage.is_retired:
            self._check_retired(outcome)
        elif outcome.is_entry:
            outcome.is_awaited = True
            usage.under_way += 1
        limits = self._state.application_limits
        if outcome.is_entry and outcome.account in limits.entries:
            try:
                outcome.permit = limits.admit(outcome.account, routing.model)
            except OverLimit as error:
                _note_limited(outcome, error)
                raise
        elif outcome.is_entry and outcome.account:
            outcome.has_place = True
            limits.take_place(outcome.account)
        if routing.model.follows_demand and (outcome.permit is None or outcome.permit.wait is None):
            self._state.demand.note_arrival(routing)
        return outcome.permit

    async def wait_for_slot(self, permit: Permit, outcome: RequestOutcome) -> None:
        """Return when the request has its slot of ``requests_at_once``, or raise ``OverLimit``."""
        try:
            await self._state.application_limits.wait_for_slot(permit, outcome.deadline)
        except OverLimit as error:
            outcome.permit = None
            _note_limited(outcome, error)
            raise
        if outcome.routing is not None and permit.model.follows_demand:
            self._state.demand.note_arrival(outcome.routing)

    def _check_retired(self, outcome: RequestOutcome) -> None:
        """No report will have the request. In 0.4, a retired site has still run its own models, so that stays."""
        state = self._state
        is_served_here = any(state.local(model.key) for model in state.view.versions(outcome.requested))
        is_alone = state.usage.is_revoked or state.usage.is_shut_out
        if outcome.account in state.applications or not (is_served_here or is_alone):
            raise Busy("this site is retired", why="it can no longer report usage", mend="ask another site")

    def _settle(self, outcome: RequestOutcome) -> None:
        if outcome.has_place:
            self._state.application_limits.free_place(outcome.account)
        if (permit := outcome.permit) is None:
            return
        usage = outcome.usage
        is_served = outcome.ending in (Ending.ANSWERED, Ending.STOPPED) or outcome.is_cut_short
        is_billed = outcome.is_entry and (is_served or outcome.is_rejected)
        self._state.application_limits.finish(permit, usage.prompt_tokens, usage.answer_tokens, is_billed=is_billed)

    def call(self, request: InferenceRequest) -> Measurement:
        """Count a call by the code of another model, for its model only: the application's request counts already."""

        def record(outcome: RequestOutcome) -> None:
            if outcome.is_stopped and self._late is not None:
                self._late.note_call(request, outcome)
            model = outcome.model or request.model
            self._record(request.id, model, outcome)
            self._span("internal", "call", request.id, model, outcome, {})

        outcome = RequestOutcome(request.application, trace=request.trace)
        outcome.take(request)
        return Measurement(outcome, record)

    def note_failed_model(self, request_id: str, outcome: RequestOutcome, status: int) -> None:
        """Count the failure of a model whose request has also gone to another, for that model only."""
        ending = ending_of(status)
        if outcome.model is not None and ending is not Ending.INVALID:
            self._record(request_id, outcome.model, replace(outcome, status=status, ending=ending))

    def _span(
        self,
        kind: Kind,
        what: str,
        request_id: str,
        model: KnownModel,
        outcome: RequestOutcome,
        attributes: Mapping[str, str],
    ) -> None:
        if (spans := self._state.spans) is not None:
            named = {"atoll.request": request_id, "atoll.model": f"{model.name}:{model.version}"}
            spans.ended(
                kind,
                f"{what} {model.name}",
                outcome.trace,
                outcome.status,
                outcome.took_s,
                outcome.ran,
                {**named, **attributes},
            )

    def _record(
        self, request_id: str, model: KnownModel, outcome: RequestOutcome, *, is_received: bool = False
    ) -> None:
        self._state.history.note(model.name, _counted_status(outcome), outcome.took_s, is_received=is_received)
        if model.follows_demand:
            self._state.demand.note_request(outcome, self._state.applications.get(outcome.account))
        by_model = self._state.metrics.of(model.name, model.version)
        if outcome.has_begun:
            by_model.note_first_token(outcome.first_s)
        if outcome.ending is Ending.ANSWERED:
            by_model.succeeded(outcome.took_s, wall_s(), outcome.ran)
        else:
            by_model.failed(outcome.ending, outcome.took_s, wall_s())
            if not outcome.is_complete and model.key in self._state.version_counts:
                self._count_refusal(model.key, outcome.status)
        if outcome.status < SERVER_ERROR and outcome.took_s < SLOW_S:
            return
        self._log.answered(
            request_id,
            f"{model.name}:{model.version}",
            outcome.trace,
            outcome.status,
            outcome.first_s if outcome.has_begun and outcome.status < SERVER_ERROR else outcome.took_s,
            "" if outcome.ending is Ending.STOPPED else outcome.error,
        )

    def _count_refusal(self, key: bytes, status: int) -> None:
        """Count a request that has reached no worker: a new version or a new setting may be why."""
        if status == CLIENT_ERROR and self._blame is not None:
            self._blame.note_unfit(key)
        elif status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and key not in self._state.router.view.previous_keys:
            self._state.version_counts[key].invalid += 1

    def run(self, run: Run, turn: QueueTurn | None = None) -> Measurement:  # noqa: C901 - a call would cost every request
        """Count a run in this site's workers for or against the model version, and its tokens."""
        request = run.request
        routing = request.routing
        model = routing.model
        blame = self._blame
        measured = RequestOutcome(request.application, model_attempt=run.model_attempt)
        measured.take(request)
        if blame is not None and blame.copies and id(request) in blame.copies:
            return Measurement(measured, blame.copies[id(request)].append)
        count = None
        if blame is not None and model.key in self._state.router.view.previous_keys:
            count = blame.begin(request, self._state.version_counts[model.key])
        if routing.residency or routing.bounds:
            self._note_labels(routing)

        def record(outcome: RequestOutcome) -> None:
            if outcome.ending is not Ending.ANSWERED:  # shared workers also decline while they change models
                outcome = _excuse_limit(outcome)
                outcome.is_from_model = outcome.is_complete and not model.kind.is_shared
                self._count_for_other_versions(request, outcome)
                if outcome.is_stopped and self._late is not None and turn is not None:
                    self._late.note_run(run, outcome, turn)
            elif model.follows_demand:
                self._state.demand.note_run(routing, outcome)
            judged = outcome
            if request.has_failed_before and outcome.ending is Ending.FAILED and not outcome.is_broken:
                judged = replace(outcome, ending=Ending.INVALID)
            self._state.health.end_run(attempt, judged, run.worker)
            keeps_failing = bool(attempt.failure) and self._state.health.detection.keeps_failing(attempt.host)
            if count is not None:
                count(outcome, keeps_failing)
            elif model.key in self._state.version_counts:
                self._state.version_counts[model.key].note(outcome, keeps_failing=keeps_failing)
            if outcome.usage is not NO_USAGE and run.called is None:  # a called model counts its own
                self._state.metrics.of(model.name, model.version).add_tokens(outcome.usage)

        measurement = Measurement(measured, record)
        attempt = self._state.health.begin(request, self._state.router.view.site, run.attempt, measured)
        self._state.health.avoid_failing_workers(run, measured.begun_s)
        return measurement

    def _note_labels(self, routing: RoutingRequest) -> None:
        if routing.residency:
            self._state.history.note_label(routing.residency)
        for bound in routing.bounds:
            self._state.history.note_label(bound.label)

    def _count_for_other_versions(self, request: InferenceRequest, outcome: RequestOutcome) -> None:
        model = request.model
        if model.kind.is_attached:
            self._count_for_trained_version(model, outcome)
        if model.kind.calls_models and outcome.ending in (Ending.FAILED, Ending.INVALID) and self._blame is not None:
            self._blame.note_failed_caller(request, is_rejection=outcome.ending is Ending.INVALID)

    def _count_for_trained_version(self, code: KnownModel, outcome: RequestOutcome) -> None:
        """A job's code has no rollout of its own, and a request that fails in it never reaches the job's model."""
        for model in self._state.view.versions(code.name):
            if load_version(model.version) == code.version and model.key in self._state.version_counts:
                self._state.version_counts[model.key].note(outcome)


def _note_limited(outcome: RequestOutcome, error: OverLimit) -> None:
    outcome.is_limited = True
    outcome.is_cut_off = isinstance(error, ShareUsedUp)


def _excuse_limit(run: RequestOutcome) -> RequestOutcome:
    """A run that the application's limits have ended says as little about its model as a full queue does."""
    return replace(run, ending=Ending.OVERLOADED, is_complete=False) if run.status == CALL_LIMITED else run


def _counted_status(outcome: RequestOutcome) -> int:
    """A stream that its client stops has been served. A client that leaves before any answer has not."""
    return OK if outcome.has_begun and outcome.ending is Ending.STOPPED else outcome.status
