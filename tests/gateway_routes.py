"""All routes of the gateway, without a site behind them."""

from unittest.mock import Mock

from agent.gateway.core.shared_state import SiteState
from agent.gateway.features import add_routes
from agent.gateway.requests.authorization import Authorizer
from agent.gateway.requests.bodies import BodyReader
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import Endpoints
from agent.wire.gateway_settings import GatewaySettings


def gateway_without_site() -> Gateway:
    settings, absent = GatewaySettings("", ""), Mock()
    state, bodies = SiteState(settings.limits), BodyReader(1 << 20)
    endpoints = Endpoints(state, absent, bodies, absent, absent, absent)
    gateway = Gateway(settings, state, absent, Authorizer(state), absent, bodies, absent, absent, endpoints)
    add_routes(gateway)
    return gateway


ROUTES = gateway_without_site().routes
