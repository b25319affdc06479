"""Tells another site what was done for a request that it has forwarded here and then cancelled."""

from http import HTTPStatus

from aiohttp import web

from agent.gateway.core.late_usage import PATH
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, write_report
from agent.gateway.core.peer_calls import ID_HEADER, TENANT_HEADER
from agent.gateway.requests.authorization import Scope
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import CALLER
from agent.gateway.rest.routes import Ports, Route, Undocumented


def stopped_request_routes(gateway: Gateway) -> list[Route]:
    """Return the route. A site learns only of its own requests."""

    async def report(request: web.Request) -> web.Response:
        tenant = request.headers.get(TENANT_HEADER, "")
        request_id = request.headers.get(ID_HEADER, "")
        spent = await gateway.inference.late_usage.hand_over(request[CALLER], tenant, request_id)
        status = HTTPStatus.PARTIAL_CONTENT if spent.is_partial else HTTPStatus.OK
        return web.Response(status=status, headers={OUTCOME_HEADER: write_report(spent.ran)})

    return [Route("POST", PATH, report, Scope(), Undocumented("only sites call it"), ports=Ports.SITES)]
