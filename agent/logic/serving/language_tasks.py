"""What language models can do: generate text, turn texts into vectors, or rate documents."""

from collections.abc import Mapping
from typing import Any, Final

from agent.foundation.errors import UsageError

GENERATE, EMBED, RERANK = "generate", "embedding", "rerank"
"""What a language model can do: ``task`` of a request, and ``tasks`` in the model's metadata."""

_DOES: Final[Mapping[Any, tuple[str, str]]] = {
    GENERATE: ("generates text", "/v1/chat/completions"),
    EMBED: ("turns texts into vectors", "/v1/embeddings, or use `atoll embed` or the client's embed"),
    RERANK: (
        "rates documents by their relevance to a query",
        "/v1/rerank, or use `atoll rerank` or the client's rerank",
    ),
}


def check_task(content: Any, own: str) -> None:
    """Check that a request is for what the model can do.

    Raises:
        UsageError: the text names the path for this model.
    """
    if isinstance(content, dict) and content.get("task", GENERATE) != own:
        does, path = _DOES[own]
        raise UsageError(f"this model {does}", mend=f"send requests for it to {path}")
