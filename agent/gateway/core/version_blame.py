"""Finds out whether a version in a rollout is to blame for a request that it has not answered.

The previous version is still loaded, so it gets a copy, for which no client waits. If it fails in the same way, the
cause is the request or something that both versions need, and going back would not help. Without a copy, as after a
crash, the request counts against the new version.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.metrics import VersionCounts
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.logic.serving.blank_outputs import has_lost_values, has_nan_output, read_json_outputs
from agent.logic.serving.error_responses import UNAVAILABLE
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.outlier_detection import COPY_S_MIN, GIVEN_UP_S_MIN, PATIENCE_FACTOR
from agent.logic.serving.request_endings import FAULTS, Ending

COPIES_MAX: Final = 32
"""Copies that are under way at once; each keeps a body in memory."""
CALLERS_MAX: Final = 256
"""Recent requests for which it is remembered that their code has called a version on trial."""
_WITHOUT_REPLY: Final = (Ending.HUNG, Ending.STOPPED)

RunCopy = Callable[[InferenceRequest], Awaitable[None]]
Count = Callable[[RequestOutcome, bool], None]
"""Takes the outcome of a run, and whether the rule of health takes it for one of many failures."""


class VersionBlame:
    """Counts the runs of the versions that this site is trying."""

    def __init__(self, state: SiteState, run_copy: RunCopy) -> None:
        self._state = state
        self._run_copy = run_copy
        self._tasks: set[asyncio.Task[None]] = set()
        self._callers: deque[tuple[str, bytes]] = deque(maxlen=CALLERS_MAX)
        self.copies: dict[int, list[RequestOutcome]] = {}
        """By the ``id`` of a copy. The recorder appends its outcome here, and counts it nowhere else."""

    def begin(self, request: InferenceRequest, counts: VersionCounts) -> Count:
        """Note that a run begins, and return what to call at its end."""
        counts.asked += 1
        counts.running += 1
        if request.cause is not None:
            self._callers.append((request.cause.request.id, request.model.key))
        # The answer to a model's call may overwrite the body.
        return partial(self._end, request, bytes(request.body), counts)

    def note_unfit(self, key: bytes) -> None:
        """Count a request that the gateway could not convert to a version's inputs, so that there is none to copy."""
        if (signatures := self._read_signatures(key)) is None:
            return
        previous, tried = signatures
        counts = self._state.version_counts[key]
        counts.asked += 1
        if counts.requests > counts.errors:
            return
        if previous.inputs != tried.inputs:
            counts.invalid += 1
            counts.missed += 1

    def note_failed_caller(self, request: InferenceRequest, *, is_rejection: bool = False) -> None:
        """Count the failure of a model's code against a version that it has called, if that has lost an output.

        ``is_rejection``: the code has blamed its input. That is often right, so it counts only as a refusal.
        """
        for key in {key for request_id, key in self._callers if request_id == request.id}:
            if (signatures := self._read_signatures(key)) is not None:
                previous, tried = signatures
                if {output.name for output in previous.outputs} - {output.name for output in tried.outputs}:
                    counts = self._state.version_counts[key]
                    if is_rejection:
                        counts.missed += 1
                    else:
                        counts.note_failure()

    def _read_signatures(self, key: bytes) -> tuple[Signature, Signature] | None:
        """Return those of the previous version and of the one on trial, if both are loaded."""
        view = self._state.router.view
        previous = view.local.get(view.previous_keys.get(key, b""))
        if previous is None or not (previous.metadata and view.local[key].metadata):
            return None
        return signature_of_metadata(previous.metadata), signature_of_metadata(view.local[key].metadata)

    def _end(
        self,
        request: InferenceRequest,
        body: bytes,
        counts: VersionCounts,
        outcome: RequestOutcome,
        keeps_failing: bool,  # noqa: FBT001 - called as a ``Count``
    ) -> None:
        counts.running -= 1
        is_error = keeps_failing or outcome.ending in FAULTS
        is_suspect = is_error or _is_suspect(request, outcome, counts)
        copy = self._make_copy(request, body, outcome) if is_suspect else None
        if copy is not None:
            task = asyncio.create_task(self._compare(copy, counts, outcome, is_error=is_error))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            counts.note(outcome, keeps_failing=keeps_failing)
            counts.asked -= outcome.ending is Ending.STOPPED and outcome.has_begun

    def _make_copy(self, request: InferenceRequest, body: bytes, outcome: RequestOutcome) -> InferenceRequest | None:
        state = self._state
        previous = state.view.known.get(state.view.previous_keys.get(request.model.key, b""))
        if previous is None or request.idempotency_key is not None or _may_have_harmed_others(outcome):
            return None
        routing = replace(request.routing, model=previous)
        would_leave = routing.stays_here and previous.kind.needs_upstream
        if would_leave or state.eligibility(routing).removed or len(self._tasks) >= COPIES_MAX:
            return None
        allowed_s = max(COPY_S_MIN, PATIENCE_FACTOR * outcome.took_s)
        if outcome.ending in _WITHOUT_REPLY:
            allowed_s = outcome.took_s
        deadline = monotonic_s() + allowed_s
        # The original is the sample for a data set that collects.
        return replace(
            request, routing=routing, body=body, deadline=deadline, text_until=0.0, answer_to=None, is_own=False
        )

    async def _compare(
        self, copy: InferenceRequest, counts: VersionCounts, outcome: RequestOutcome, *, is_error: bool
    ) -> None:
        previous = await self._ask(copy)
        if outcome.ending is Ending.ANSWERED:
            if previous is not None and previous.ending is Ending.ANSWERED:
                is_error = _has_nan(outcome) and not _has_nan(previous)
                if has_lost_values(_read_values(outcome), _read_values(previous)):
                    counts.missed += 1
                    return
        elif previous is not None and _is_alike(outcome, previous):
            counts.shared_errors += is_error
            counts.asked -= outcome.ending is Ending.INVALID
            return
        elif previous is not None and not is_error:
            counts.missed += _is_better(previous, outcome)
        if is_error:
            counts.note_failure()
        else:
            counts.note(outcome)

    async def _ask(self, copy: InferenceRequest) -> RequestOutcome | None:
        """Return how the copy has ended; None if it was not admitted."""
        self._state.metrics.routing["trial copy"] += 1
        outcomes = self.copies[id(copy)] = []
        try:
            with suppress(AtollError, TimeoutError):  # its outcome is recorded
                async with asyncio.timeout(copy.deadline - monotonic_s()):
                    await self._run_copy(copy)
        finally:
            del self.copies[id(copy)]
        return outcomes[0] if outcomes else None


def _is_suspect(request: InferenceRequest, outcome: RequestOutcome, counts: VersionCounts) -> bool:
    """Whether a run without an error would speak against the version if the previous one did better."""
    kind = request.model.kind
    if outcome.ending is Ending.ANSWERED:
        # Null is a common value, so it is suspect only until the first good answer.
        is_unproven = counts.requests == counts.errors
        return not kind.takes_text and (_has_nan(outcome) or (is_unproven and _has_null(outcome)))
    # The previous version is idle, so it would win unfairly against one that has other work.
    is_idle = not counts.running
    if outcome.ending is Ending.OVERLOADED:
        return outcome.is_from_model and (is_idle or kind.calls_models)
    if outcome.ending is Ending.STOPPED:
        return is_idle and not outcome.has_begun and outcome.took_s >= GIVEN_UP_S_MIN
    return True


def _may_have_harmed_others(outcome: RequestOutcome) -> bool:
    """A request that has ended a worker or a server, or used up the memory, makes the previous version fail too."""
    last = outcome.last
    is_dropped = last is not None and last.status == UNAVAILABLE and bool(last.work.error_status)
    return outcome.is_lost or outcome.lacks_memory or is_dropped


def _is_alike(outcome: RequestOutcome, previous: RequestOutcome) -> bool:
    if outcome.has_begun != previous.has_begun:
        return False
    if outcome.ending in _WITHOUT_REPLY:
        return previous.ending in _WITHOUT_REPLY
    return outcome.ending is previous.ending


def _is_better(previous: RequestOutcome, outcome: RequestOutcome) -> bool:
    if previous.ending is not Ending.ANSWERED and not previous.has_begun:
        return False
    return outcome.ending is not Ending.STOPPED or PATIENCE_FACTOR * previous.first_s <= outcome.took_s


def _has_null(outcome: RequestOutcome) -> bool:
    return outcome.last is not None and b"null" in bytes(outcome.last.body)


def _read_values(outcome: RequestOutcome) -> dict[str, Any]:
    return {} if outcome.last is None else read_json_outputs(outcome.last.body, outcome.last.json_bytes)


def _has_nan(outcome: RequestOutcome) -> bool:
    return outcome.last is not None and has_nan_output(outcome.last.body, outcome.last.json_bytes)
