"""A call from a model's code to a language model."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from agent.drivers.system.feature_registry import load_part


class LanguageCall:
    """Refuses the call. A feature replaces it."""

    content: dict[str, Any]
    """The request."""
    is_stream: bool

    def __init__(self, name: str, inputs: Mapping[str, Any]) -> None:
        """Raises ``TypeError`` if the inputs are no request to a language model."""
        raise TypeError(
            f"model {name!r} is a language model, and this site's program lacks the feature that calls those"
        )

    def read_answer(self, model: str, answer: dict[str, Any]) -> Any:
        """Convert the only answer, which ``model`` has given."""
        return answer

    def read_chunks(self, model: str, piece: dict[str, Any]) -> Iterator[Any]:
        """Convert a piece of a stream, which has any number of events."""
        yield piece


@cache
def load_language_call() -> type[LanguageCall]:
    """Import the class for such calls, which most models never make."""
    return load_part(LanguageCall)
