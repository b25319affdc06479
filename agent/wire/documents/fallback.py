"""Names the model that answers when another cannot.

It is no part of the deployment, which every push signs again, also with a release that would drop the field.
"""

import hashlib
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between
from agent.wire.catalog_documents import Body, ModelVersion
from agent.wire.documents.file_tables import IS_MODEL
from agent.wire.membership_records import Name
from agent.wire.messagepack_codec import Range

FALLBACK: Literal["fallback"] = "fallback"
AFTER_S_MIN: Final = 2.0
"""Shorter waits do not count against a model's health, so its hang would go unnoticed."""
AFTER_S_MAX: Final = 3600.0
FALLBACKS_MAX: Final = 3
"""Models that a request tries after the first; the request itself may be what makes them fail."""


class Fallback(Body):
    """The fallback of one model, for all its versions."""

    kind: Literal["fallback"]
    name: Name
    """See ``name_fallback``."""
    requested: Name
    """The model that applications ask for."""
    model: Name
    """The model that answers in its place."""
    after_s: Annotated[float, Range(0.0, AFTER_S_MAX)] = 0.0
    """How long a request waits for the first model's answer to begin; 0: it depends on the request."""
    is_active: bool = True
    """False withdraws it; documents are never deleted."""


class FallbackTable(Struct):
    """``[fallback.MODEL]``."""

    model: Annotated[str, IS_MODEL]
    after_s: Annotated[float, Between(AFTER_S_MIN, AFTER_S_MAX)] = 0.0
    is_active: bool = True


def name_fallback(requested: str) -> str:
    """Return the document's name. Older sites refuse a document of an unknown kind if its name has capitals."""
    if requested == requested.lower():
        return requested
    return f"{requested.lower()[:55]}.{hashlib.sha256(requested.encode()).hexdigest()[:8]}"


def identify_weights(version: ModelVersion) -> bytes:
    """Return a hash that two models share if they have the same files, or the same name at their upstreams."""
    return hashlib.sha256(version.name_at_upstream.encode() or b"".join(version.files)).digest()[:8]
