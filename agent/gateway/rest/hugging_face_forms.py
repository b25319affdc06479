"""How ``ask`` takes the requests of Hugging Face's ``InferenceClient``."""

# ruff: noqa: ARG004 - the subclass uses the arguments

from collections.abc import Sequence
from functools import cache
from typing import Protocol

from agent.drivers.system.feature_registry import load_part
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.plain_output_conversion import Converted


class Translation(Protocol):
    """A request in the form of ``ask``, and how its answer gets the form that the client reads."""

    @property
    def body(self) -> bytes:
        """The body for ``ask``."""

    @property
    def content_type(self) -> str:
        """That of ``body``."""

    @property
    def is_stream(self) -> bool:
        """Whether the client wants events."""

    def response(self, answer: Converted) -> Converted:
        """Convert the only answer."""

    def events(self, piece: bytes) -> bytes:
        """Convert a piece of a stream into server-sent events."""


class HuggingFaceForms:
    """Translates nothing, so a model gets each request as it is. A feature replaces it."""

    @staticmethod
    def translate(
        body: bytes, content_type: str, user_agent: str, signature: Signature, ignored: Sequence[str] = ()
    ) -> Translation | None:
        """Return None if the model takes the request as it is; ``ignored``: as for ``infer_request``."""
        return None


@cache
def load_forms() -> type[HuggingFaceForms]:
    """Import the class, when the first request comes that may need it."""
    return load_part(HuggingFaceForms)
