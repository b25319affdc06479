"""What the gateway reads from the texts of requests to language models, and of their answers."""

from functools import cache
from typing import NamedTuple

from agent.drivers.system.feature_registry import load_part
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.text_length import PromptPrefix, TextLength, outline
from agent.logic.serving.request import header_length


class Text(NamedTuple):
    """A request to a language model."""

    length: TextLength
    beginnings: list[PromptPrefix]
    """Of its prompt."""
    adapter: bytes = b""
    """The key of its model, if that is an adapter."""


class TextRouting:
    """Leaves the choice of a site to the rules for all models. A feature replaces it."""

    def __init__(self, state: SiteState) -> None:
        self._state = state

    def read(self, request: InferenceRequest) -> Text | None:
        """Let the application's limits hold the request's tokens, and return what routing should know of it."""
        if request.permit is not None:
            request.permit.expect(outline(request.body, header_length(request.header, len(request.body))))
        return None

    def answered(self, text: Text, served_by: str) -> None:
        """Remember which site has read the prompt."""


class TextAnswers:
    """The answers of one site to one request. It takes them as they come; a feature replaces it."""

    def __init__(self, request: InferenceRequest) -> None:
        self._request = request

    def complete(self, answer: InferenceResponse) -> InferenceResponse:
        """Return the answer with the figures that its site has not reported."""
        return answer


@cache
def load_text_answers() -> type[TextAnswers]:
    """Import the class, when the first request to a language model is forwarded."""
    return load_part(TextAnswers)
