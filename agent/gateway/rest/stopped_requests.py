"""Tells another site what was done for a request that it has forwarded here and then cancelled."""

from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web

from agent.foundation.ids import SiteId
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, write_report
from agent.gateway.core.peer_calls import ID_HEADER, STOPPED_PATH, TENANT_HEADER
from agent.gateway.core.stopped_work_observer import StoppedWorkObserver
from agent.gateway.requests.authorization import Scope
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import CALLER
from agent.gateway.rest.routes import Ports, Route, Undocumented


async def report_stopped(
    late: StoppedWorkObserver, caller: SiteId, headers: Mapping[str, str]
) -> tuple[int, dict[str, str]]:
    """Return the status and the headers of the answer. A site learns only of its own requests."""
    spent = await late.hand_over(caller, headers.get(TENANT_HEADER, ""), headers.get(ID_HEADER, ""))
    status = HTTPStatus.PARTIAL_CONTENT if spent.is_partial else HTTPStatus.OK
    return status.value, {OUTCOME_HEADER: write_report(spent.ran)}


def stopped_request_routes(gateway: Gateway) -> list[Route]:
    """Return the route for sites that ask over HTTP."""

    async def report(request: web.Request) -> web.Response:
        status, headers = await report_stopped(gateway.inference.late_usage, request[CALLER], request.headers)
        return web.Response(status=status, headers=headers)

    return [Route("POST", STOPPED_PATH, report, Scope(), Undocumented("only sites call it"), ports=Ports.SITES)]
