"""Receives another site's answers to a forwarded request: a single one, or a stream."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from aiohttp.hdrs import RETRY_AFTER

from agent.foundation.errors import Unreachable, UsageError
from agent.gateway.core.inference_dataclasses import InferenceResponse
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, read_report
from agent.gateway.core.peer_calls import SERVED_BY_HEADER, PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.forwarding.unreported_answers import UnreportedAnswers
from agent.serving.request import HEADER_NAME, header_length
from agent.wire.gateway_control_messages import RemoteSite


def response_of(remote: RemoteSite, answer: PeerResponse) -> InferenceResponse:
    """Return a site's answer as a response.

    Raises:
        Unreachable: it is not valid.
    """
    try:
        json_bytes = header_length(answer.headers.get(HEADER_NAME), len(answer.body))
    except UsageError as error:
        raise Unreachable(f"site {remote.name} sent an invalid answer", why=str(error)) from None
    return InferenceResponse(
        status=answer.status,
        body=answer.body,
        json_bytes=json_bytes,
        served_by=answer.headers.get(SERVED_BY_HEADER, remote.name),
        retry_after=answer.headers.get(RETRY_AFTER),
        is_last=answer.is_last,
        ran_elsewhere=read_report(answer.headers.get(OUTCOME_HEADER)),
    )


class ForwardedAnswers:
    """The answers of one site to one request.

    A task of its own reads them, one ahead of the caller, so that everything that belongs to the forward lasts as long
    as its answers: the audit entry's outcome, the deadline, and the watch over the site.
    """

    def __init__(
        self, remote: RemoteSite, *, wants_last_only: bool = False, on_answer: Callable[[], None] | None = None
    ) -> None:
        """Needs a running loop. ``wants_last_only`` and ``on_answer``: see ``InferenceRequest``."""
        self._wants_last_only, self._on_answer = wants_last_only, on_answer
        self.has_begun = False
        """Whether an answer has come that is not the last; no other site can take over then."""
        self.outcome = RequestOutcome()
        """How the forward ends."""
        self.unreported: UnreportedAnswers | None = None
        """Set for a language model."""
        self._remote = remote
        self._coming: asyncio.Queue[InferenceResponse | Exception] = asyncio.Queue(1)
        self._reading: asyncio.Task[None] | None = None

    def start(self, forward: Coroutine[Any, Any, InferenceResponse]) -> None:
        """Run ``forward``, which calls ``put`` for each answer but the last, and returns that."""
        self._reading = asyncio.create_task(self._read(forward))

    async def put(self, answer: PeerResponse) -> None:
        """Take an answer; returns when there is room for the next."""
        response = response_of(self._remote, answer)
        if self.unreported is not None:
            response = self.unreported.complete(response)
        self.outcome.answered(response)
        if self._wants_last_only:
            if self._on_answer is not None:
                self._on_answer()
            return
        self.has_begun = True
        await self._coming.put(response)

    async def next(self) -> InferenceResponse:
        """Return the next answer.

        Raises:
            AtollError: the site has failed.
        """
        found = await self._coming.get()
        if isinstance(found, Exception):
            raise found
        return found

    async def close(self) -> None:
        """Cancel the forward, so that the site stops working on this request."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait({self._reading})

    async def _read(self, forward: Coroutine[Any, Any, InferenceResponse]) -> None:
        try:
            last: InferenceResponse | Exception = await forward
        except Exception as error:  # noqa: BLE001 - raised by ``next``
            last = error
        await self._coming.put(last)
