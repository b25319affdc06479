"""Lets every supported PyAV open media whose metadata is no UTF-8, as that of old recorders and many cameras."""

from typing import Any, Final

import av

ANY_METADATA: Final[dict[str, Any]] = {"metadata_errors": "ignore"} if int(av.__version__.split(".")[0]) < 19 else {}  # noqa: PLR2004
"""Keywords for ``av.open``. PyAV 19 takes none for this, and keeps the wrong bytes as surrogates."""


def metadata_text(value: str) -> str:
    """Return a value without its wrong bytes, with which no message could be packed."""
    return value.encode(errors="ignore").decode()
