"""Counts the usage of applications until the control process takes it."""

from collections.abc import Callable
from itertools import islice
from typing import Final

from agent.features.applications.logic.usage.sums import add_figures
from agent.gateway.core.request_outcomes import RequestOutcome, Usage
from agent.gateway.core.usage_observer import UsageObserver
from agent.logic.serving.error_responses import CALL_LIMITED, FORBIDDEN
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.origin import RESTRICTIONS_MAX
from agent.wire.usage_records import LABELS_MAX, QUARTER_S, ROWS_MAX, Figures, Labels, RowKey, UsageCounted

OUTCOMES: Final = {
    Ending.STOPPED: "stopped",
    Ending.FAILED: "failed",
    Ending.HUNG: "failed",
    Ending.OVERLOADED: "refused",
    Ending.INVALID: "invalid",
}


def _name_error(ending: Ending, status: int) -> str:
    return "refused" if ending is Ending.INVALID and status == FORBIDDEN else OUTCOMES[ending]


class UsageCounts(UsageObserver):
    """The requests that have ended since the last message."""

    def __init__(self) -> None:
        super().__init__()
        self._rows: dict[tuple[Labels | None, RowKey], Figures] = {}
        self._labels: dict[str, set[Labels]] = {}
        """By application. Each label makes a ledger, and applications choose them freely."""

    def note(
        self,
        outcome: RequestOutcome,
        now: float,
        *,
        residency: tuple[str, ...] = (),
        is_refused_outside: bool = False,
        has_met_target: bool | None = None,
        requests: int = 1,
        is_unmeasured: bool = False,
    ) -> None:
        """Count a request that has entered the fleet here, and has ended at the Unix time ``now``."""
        if not outcome.account and outcome.application != LOCAL:  # a stream, or another process of this site
            return
        application = outcome.account or LOCAL
        labels: Labels | None = ()
        routing = outcome.routing
        if residency or (routing is not None and (routing.residency or routing.bounds)):
            labels = self._labels_of_request(outcome, application, residency, is_refused_outside=is_refused_outside)

        if outcome.is_limited and not outcome.is_cut_off:
            name = "limited"
        elif outcome.is_cut_short:
            name = "stopped"
        elif outcome.ending is Ending.ANSWERED:
            name = "completed"
        elif outcome.is_rejected:
            name = "rejected"
        else:
            name = _name_error(outcome.ending, outcome.status)
        model = "" if outcome.model is None else outcome.model.name
        requested = outcome.requested or model
        start = int(now) // QUARTER_S * QUARTER_S

        usage = outcome.usage
        if outcome.called:
            usage = self._note_calls(outcome, labels, (start, application, requested, name))
        tokens = usage.prompt_tokens + usage.answer_tokens
        if requests and not outcome.compute_us:
            is_unmeasured = outcome.is_unmeasured
        figures = (
            requests,
            usage.prompt_tokens,
            usage.cached_tokens,
            usage.answer_tokens,
            tokens if usage.is_estimate else 0,
            outcome.compute_us,
            int(is_unmeasured),
            int(has_met_target is True),
            int(has_met_target is False),
            requests if model != requested else 0,
            0,
        )
        key = (start, application, model, requested, outcome.site[:NAME_CHARS_MAX], name)
        add_figures(self._rows, (labels, key), figures)

    def _labels_of_request(
        self, outcome: RequestOutcome, application: str, residency: tuple[str, ...], *, is_refused_outside: bool
    ) -> Labels | None:
        """Return the labels under which to count a request that is bound by some residency."""
        if is_refused_outside and outcome.last is None:
            return ()  # it has never entered the residency, which may have no site that could keep a copy of this
        routing = outcome.routing
        if routing is None or not (routing.residency or routing.bounds):
            return self._admit_labels(application, [residency])
        # No model has seen such a request, and its label may name a place without sites, which could get no report.
        is_turned_away = outcome.last is None and (outcome.is_limited or outcome.status == FORBIDDEN)
        own = residency if is_turned_away else routing.residency
        return self._admit_labels(application, [own, *(bound.label for bound in routing.bounds)])

    def _note_calls(self, outcome: RequestOutcome, labels: Labels | None, request: tuple[int, str, str, str]) -> Usage:
        """Count each called model's work under its own name, and return the tokens that none of them accounts for.

        Work has the outcome of the whole request, so that it is billed if that is.
        """
        start, application, requested, name = request
        rest = outcome.usage
        for called in outcome.called:
            status = called.error_status
            ending = _name_error(ending_of(status), status) if status else name
            if status == CALL_LIMITED:
                ending = "limited"
            figures = (
                0,
                called.prompt_tokens,
                called.cached_tokens,
                called.answer_tokens,
                called.estimated_tokens,
                called.compute_us,
                called.unmeasured,
                0,
                0,
                called.fallbacks,
                called.calls,
            )
            key = (start, application, called.model, requested, called.site[:NAME_CHARS_MAX], ending)
            add_figures(self._rows, (labels, key), figures)
            rest = rest.minus(Usage(called.prompt_tokens, called.cached_tokens, called.answer_tokens))
        return rest

    def hand_over(self, post: Callable[[UsageCounted], None]) -> None:
        """Pass on all rows. If ``post`` raises an error, the rest stay for the next time."""
        while self._rows:
            rows = tuple((*key, figures) for key, figures in islice(self._rows.items(), ROWS_MAX))
            post(UsageCounted(rows))
            for labels, key, _ in rows:
                del self._rows[labels, key]

    def _admit_labels(self, application: str, given: list[tuple[str, ...]]) -> Labels | None:
        labels = tuple(sorted({tuple(sorted(label)) for label in given if label}))
        known = self._labels.setdefault(application, set())
        if len(known) < RESTRICTIONS_MAX and len(labels) < LABELS_MAX:
            known.add(labels)
        return labels if labels in known else None
