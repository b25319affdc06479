"""Where the requests for the models that data sets collect leave the request path."""

from collections.abc import Collection
from pathlib import Path

from agent.drivers.system.feature_registry import load_part
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.wire.gateway_settings import GatewaySettings


class RequestTap:
    """Wants nothing. A feature's subclass passes requests on."""

    def __init__(
        self, socket: Path = Path(), models: Collection[str] = (), person_fields: tuple[str, ...] = ()
    ) -> None:
        self.socket = socket
        """Of the worker that takes the requests."""
        self.models = models
        """The models whose requests data sets collect."""
        self.person_fields = person_fields
        """The fields that name a request's person, which need not be inputs of its model."""

    def wants(self, _request: InferenceRequest, /) -> bool:
        """Whether the operator has consented to keeping this request."""
        return False

    async def make_room(self) -> None:
        """Wait until the tap can take a frame of a recording, of which it must miss none."""

    def offer(self, request: InferenceRequest, response: InferenceResponse, content_type: str | None = None) -> None:
        """Pass on a request if it is wanted; with ``content_type``, both bodies are those of ``ask``."""

    def mention(self, request: InferenceRequest) -> None:
        """Pass on a request whose answer comes in pieces, without its content."""

    async def run(self) -> None:
        """Send what is offered."""


def load_tap(settings: GatewaySettings) -> RequestTap:
    """Return the tap of the feature that has one."""
    return load_part(RequestTap)(Path(settings.learning_socket), settings.collected, settings.person_fields)
