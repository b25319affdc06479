"""Names of models at a model server beside a site."""

from typing import Final

LATEST: Final = ":latest"
"""End of a name that may be left out, as at Ollama."""


def is_same_model(one: str, other: str) -> bool:
    """Whether two names mean the same model."""
    return one.removesuffix(LATEST) == other.removesuffix(LATEST)
