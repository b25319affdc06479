"""What a feature gets to make its routes."""

from collections.abc import Callable
from dataclasses import field

from agent.foundation.frozen_struct import Struct
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.peer_calls import Callers
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.authorization import Authorizer
from agent.gateway.requests.bodies import BodyReader
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.rest.open_inference_http import Endpoints
from agent.gateway.rest.routes import Route
from agent.wire.gateway_settings import GatewaySettings


class Gateway(Struct):
    """The parts that all features share."""

    settings: GatewaySettings
    """As they were at the start; see ``reconfigure``."""
    state: SiteState
    control: ControlChannel
    authorizer: Authorizer
    callers: Callers
    bodies: BodyReader
    inference: InferenceHandler
    server_metadata: ServerMetadata
    endpoints: Endpoints
    routes: list[Route] = field(default_factory=list)
    """The routes of all features; complete before the first request."""
    reconfigure: list[Callable[[GatewaySettings], None]] = field(default_factory=list)
    """Functions to call with the settings after each reload."""
    close_relayed: list[Callable[[], None]] = field(default_factory=list)
    """Functions that end relayed connections which HTTP has handed over."""
