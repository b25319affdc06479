"""Runs the model at most once for each idempotency key, and repeats the response for repeated requests.

A key belongs to one application at one site. It is on disk before the request goes to a worker or another site, so it
survives a restart of this process and of the site. It is released if the request certainly did not run (it was refused,
or there was no room); code that has used language models before its refusal has run. A request with a key continues
when its caller disconnects, as the caller will repeat it. It is not hedged, and not given to a second worker or site if
the first may have begun to run it (``routing.decisions``).

If the response is no longer kept, a repeated request is refused (409) and does not run again. After ``ONCE_KEYS_MAX``
newer keys, a key is forgotten, and its request would run again. When keys or responses have to go, the tenant that has
the most loses its oldest.

Source: draft-ietf-httpapi-idempotency-key-header-07.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.fair_slots import add_count
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.logic.serving.error_responses import (
    CLIENT_ERROR,
    SERVER_ERROR,
    KeyReused,
    KeySpent,
    deadline_exceeded,
    status_of,
)
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.logic.serving.tenants import has_room
from agent.wire.limits import ONCE_KEYS_MAX

RUNNING_MAX = 256
"""Requests with a key that may run at once; each keeps its body in memory."""
ANSWER_LIFE_S = 600.0
"""How long responses are kept; clients do not retry longer by themselves."""
ANSWERS_BYTES_MAX = 16 << 20
KEY_BYTES = 16


@dataclass(slots=True)
class _KeyRecord:
    tenant: str
    digest: bytes
    """Hash of the request."""
    running: "asyncio.Task[InferenceResponse] | None"
    answer: InferenceResponse | None = None
    kept_until: float = 0.0


class IdempotencyCache:
    """The keys that this process has seen, and their responses."""

    def __init__(self, keys: ControlChannel) -> None:
        """``keys`` stores the keys on disk. Needs a running loop when it is used."""
        self._keys = keys
        self._known: OrderedDict[bytes, _KeyRecord] = OrderedDict()
        self._answers: OrderedDict[bytes, int] = OrderedDict()
        """Sizes of the responses that are kept, the oldest first."""
        self._answers_bytes = 0
        self._expiry: asyncio.TimerHandle | None = None
        self._running = 0
        self._running_by_tenant: dict[str, int] = {}
        self._ended_by_tenant: dict[str, int] = {}
        self._bytes_by_tenant: dict[str, int] = {}
        self.replayed = 0
        """Requests that were answered with an earlier response."""

    async def answer(
        self, request: InferenceRequest, outcome: RequestOutcome, run: Callable[[], Awaitable[InferenceResponse]]
    ) -> InferenceResponse:
        """Return the response of ``run``, or the earlier one if the request is repeated.

        Raises:
            KeyReused: the key was used for another request.
            KeySpent: the request may have run before, and its response is not kept.
            AtollError: as ``run``.
        """
        key = _digest(request.application, request.idempotency_key)
        # With the tenant, a header cannot fetch the answers of a token that was just revoked.
        digest = _digest(request.tenant, request.model.key, request.header, request.body)
        known = self._known.get(key)
        if known is None:
            return await _await_even_if_cancelled(outcome, self._begin(request.tenant, key, digest, run))
        if known.digest != digest:
            raise KeyReused(
                "the idempotency key was used for another request",
                mend="use a new key for each new request, and the same key only to repeat a request",
            )
        if known.running is not None:
            answered = await _await_until(request.deadline, known.running)
        elif known.answer is not None and monotonic_s() < known.kept_until:
            answered = known.answer
        else:
            raise _spent()
        if answered.is_call_limited and known.answer is not None:  # its 429 would ask for repeats that cannot succeed
            raise KeySpent(
                "the request of this idempotency key has run until its application reached a limit",
                mend="send it with a new key if it may run again",
            )
        self.replayed += 1
        return replace(answered, ran=RunStats(is_first=False), is_replayed=True)

    def _begin(
        self, tenant: str, key: bytes, digest: bytes, run: Callable[[], Awaitable[InferenceResponse]]
    ) -> "asyncio.Task[InferenceResponse]":
        if not has_room(self._running, self._running_by_tenant.get(tenant, 0), RUNNING_MAX):
            raise Busy("too many requests with idempotency keys at once", why=f"the limit is {RUNNING_MAX}")
        if len(self._known) >= ONCE_KEYS_MAX:
            self._forget_key(self._choose_key_to_forget())
        self._running += 1
        add_count(self._running_by_tenant, tenant, 1)
        running = asyncio.create_task(self._run(key, run))
        self._known[key] = _KeyRecord(tenant, digest, running)
        return running

    def _choose_key_to_forget(self) -> bytes:
        tenant = _find_largest(self._ended_by_tenant)
        return next(key for key, known in self._known.items() if known.tenant == tenant and known.running is None)

    def _forget_key(self, key: bytes) -> None:
        self._forget_answer(key)
        add_count(self._ended_by_tenant, self._known.pop(key).tenant, -1)

    async def _run(self, key: bytes, run: Callable[[], Awaitable[InferenceResponse]]) -> InferenceResponse:
        may_have_run = True
        try:
            if not await self._keys.claim(key):
                raise _spent()
            answered = await run()
            is_client_error = CLIENT_ERROR <= answered.status < SERVER_ERROR
            is_billed = is_client_error and bool(answered.work.called) and answered.work.has_tokens
            may_have_run = is_billed or not is_client_error
            if is_billed or answered.status < CLIENT_ERROR:
                self._keep(key, answered)
        except AtollError as error:
            is_refused = status_of(error) < SERVER_ERROR and not isinstance(error, KeySpent)
            may_have_run = not is_refused and not isinstance(error, Busy | Unreachable)
            raise
        finally:
            self._running -= 1
            known = self._known[key]
            known.running = None
            add_count(self._running_by_tenant, known.tenant, -1)
            add_count(self._ended_by_tenant, known.tenant, 1)
            if not may_have_run:
                self._forget_key(key)
                self._keys.release(key)
        return answered

    def _keep(self, key: bytes, answered: InferenceResponse) -> None:
        known = self._known[key]
        known.answer, known.kept_until = answered, monotonic_s() + ANSWER_LIFE_S
        self._answers[key] = len(answered.body)
        self._answers_bytes += len(answered.body)
        add_count(self._bytes_by_tenant, known.tenant, len(answered.body))
        while self._answers_bytes > ANSWERS_BYTES_MAX:
            tenant = _find_largest(self._bytes_by_tenant)
            self._forget_answer(next(kept for kept in self._answers if self._known[kept].tenant == tenant))
        self._drop_answers()

    def _drop_answers(self) -> None:
        """An answer may be about a person, so it goes in time even if no other comes."""
        if self._expiry is not None:
            self._expiry.cancel()
        while (oldest := next(iter(self._answers), None)) is not None:
            left_s = self._known[oldest].kept_until - monotonic_s()
            if left_s > 0:
                self._expiry = asyncio.get_running_loop().call_later(left_s, self._drop_answers)
                return
            self._forget_answer(oldest)

    def _forget_answer(self, key: bytes) -> None:
        known = self._known[key]
        known.answer = None
        size = self._answers.pop(key, 0)
        self._answers_bytes -= size
        add_count(self._bytes_by_tenant, known.tenant, -size)


def _find_largest(counts: dict[str, int]) -> str:
    return max(counts, key=counts.__getitem__)


def _spent() -> KeySpent:
    return KeySpent(
        "the request of this idempotency key was run before, or may have been",
        why="its answer is not kept: it never came, is older than ten minutes, or the site has restarted since",
        mend="send it with a new key if it may run again",
    )


def _digest(*parts: str | bytes | None) -> bytes:
    """Hash a sequence of texts. Their lengths are included, so that different sequences never look alike."""
    found = hashlib.sha256()
    for part in parts:
        content = part.encode() if isinstance(part, str) else part or b""
        found.update(b"%d:" % (-1 if part is None else len(content)))
        found.update(content)
    return found.digest()[:KEY_BYTES]


async def _await_even_if_cancelled(
    outcome: RequestOutcome, running: "asyncio.Task[InferenceResponse]"
) -> InferenceResponse:
    """Return the task's result. After a cancellation, wait for its end, so that the request's memory stays counted."""
    try:
        return await shield(running)
    except asyncio.CancelledError:
        await asyncio.wait({running})
        if not running.cancelled() and running.exception() is None:
            outcome.unread = running.result()
        raise


async def _await_until(deadline: float, running: "asyncio.Task[InferenceResponse]") -> InferenceResponse:
    try:
        async with asyncio.timeout(max(0.0, deadline - monotonic_s())):
            return await shield(running)
    except TimeoutError:
        raise deadline_exceeded() from None
