"""Answers an inference request that has come on a multiplexed connection, as ``Endpoints.infer`` does over HTTP."""

import logging
import re
from functools import partial
from typing import Final

from multidict import CIMultiDict

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.load_reports import load_headers
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, write_report
from agent.gateway.core.peer_calls import ACCEPT_HEADER, SERVED_BY_HEADER, STOPPED_PATH, TENANT_HEADER
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.authorization import Scope
from agent.gateway.requests.bodies import MultiplexedBody
from agent.gateway.requests.headers import read_request_id
from agent.gateway.rest.answer_streams import late_error
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.multiplexed_requests import MultiplexedServer, Reply, SendPiece
from agent.gateway.rest.open_inference_http import answer_headers, with_body
from agent.gateway.rest.routes import Ports, Route, Undocumented
from agent.gateway.rest.stopped_requests import report_stopped
from agent.logic.identity.certificates import Identity
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.error_responses import INTERNAL_ERROR, DeadlineExceeded, error_body, status_of
from agent.logic.serving.request import HEADER_NAME
from agent.logic.serving.tenants import SITE
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.multiplexed_frames import PATH

_INFER: Final = re.compile(r"/v2/models/([^/]+)/versions/([^/]+)/infer")
_log = logging.getLogger(__name__)


def multiplexing_routes(gateway: Gateway) -> list[Route]:
    """Return the route that switches a connection to frames."""
    server = MultiplexedServer(gateway.callers, gateway.state.shutdown, SiteRequests(gateway))
    gateway.state.shutdown.close_connections.append(server.close)
    return [Route("GET", PATH, server.upgrade, Scope(), Undocumented("only sites call it"), ports=Ports.SITES)]


class SiteRequests:
    """The ``SiteEndpoint`` of a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._state = gateway.state
        self._bodies = gateway.bodies
        self._inference = gateway.inference
        self._endpoints = gateway.endpoints

    async def answer_multiplexed(
        self, caller: Identity, path: str, headers: CIMultiDict[str], body: MultiplexedBody, send_piece: SendPiece
    ) -> Reply:
        """Return the last answer or the error, and count the request."""
        if path == STOPPED_PATH:
            return *await report_stopped(self._inference.late_usage, caller.site, headers), b""
        if (names := _INFER.fullmatch(path)) is None:
            raise NotFound(f"{path[:200]} is not an inference request", mend="send it over HTTP")
        model, version = names.groups()
        request_id, application = read_request_id(headers), SITE + caller.claims.name
        tenant = headers.get(TENANT_HEADER, LOCAL)
        measurement = self._inference.recorder.request(request_id, application, sender=caller.site, sent_tenant=tenant)
        outcome = measurement.outcome
        answer = self._answer_once
        if headers.get(ACCEPT_HEADER) == forwarded_answer_framing.CONTENT_TYPE:
            answer = partial(self._answer_in_pieces, send_piece)
        try:
            with measurement:
                asked = self._endpoints.admit(headers, model, version, request_id, caller.site, application, outcome)
                begun = monotonic_s()
                async with self._bodies.multiplexed_body(body, asked.tenant, asked.deadline) as tensors:
                    asked = with_body(asked, outcome, headers, tensors, begun)
                    status, sent, content = await self._endpoints.models.respond(asked, outcome, answer)
        except AtollError as error:
            status, sent, content = self.error_reply(error, outcome)
        sent.update(load_headers(self._state, model, version))
        return status, sent, content

    def error_reply(self, error: AtollError, outcome: RequestOutcome | None = None) -> Reply:
        """Return what an HTTP request would get."""
        response = self._endpoints.failure(error, outcome or RequestOutcome(), is_for_site=True)
        assert isinstance(response.body, bytes)
        return response.status, dict(response.headers), response.body

    async def _answer_once(self, asked: InferenceRequest, outcome: RequestOutcome) -> Reply:
        answered = await self._endpoints.columns.answer(asked, outcome)
        return answered.status, answer_headers(answered, is_for_site=True), answered.body

    async def _answer_in_pieces(self, send_piece: SendPiece, asked: InferenceRequest, outcome: RequestOutcome) -> Reply:
        """After the first piece, an error is the model's last answer: no other site can take over any more."""
        served_by = ""

        async def send(piece: InferenceResponse) -> None:
            nonlocal served_by
            served_by = piece.served_by
            outcome.answered(piece)
            await send_piece(_piece_reply(piece), extended_deadline(asked.deadline, asked.text_until, monotonic_s()))

        pool = self._state.code.pools.get(asked.model.key)
        answer = self._inference.stream if pool is None or pool.is_stream else self._inference.last_answer
        try:
            with self._state.shutdown.request(has_begun=True):
                last = await answer(asked, outcome, send)
        except Exception as error:
            if not served_by:
                raise
            failure = _failure_in_stream(error, asked)
            outcome.fail(failure)
            return status_of(failure), {SERVED_BY_HEADER: served_by}, error_body(str(failure))
        outcome.answered(last)
        return _piece_reply(last) if served_by else (last.status, answer_headers(last, is_for_site=True), last.body)


def _piece_reply(piece: InferenceResponse) -> Reply:
    headers = {SERVED_BY_HEADER: piece.served_by, OUTCOME_HEADER: write_report(piece.work)}
    if piece.json_bytes is not None:
        headers[HEADER_NAME] = str(piece.json_bytes)
    return piece.status, headers, piece.body


def _failure_in_stream(error: Exception, asked: InferenceRequest) -> AtollError:
    if not isinstance(error, AtollError):
        _log.error("answers cannot be sent: %s", asked.model.name, exc_info=error)
        return AtollError(INTERNAL_ERROR)
    return late_error() if isinstance(error, DeadlineExceeded) else error
