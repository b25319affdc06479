"""The files that a site keeps under their digests, and their uploads."""

from agent.foundation.json_object import JsonObject


class Blob(JsonObject):
    """A blob at the site, and why it is kept."""

    digest: str
    bytes: int
    """On disk."""
    state: str
    """``whole``, ``partial`` or ``fetching``."""
    standing: str
    """``wanted``, ``named`` or ``unnamed``."""
    names: list[str]
    residency: list[str]
    goes_in_s: int | None
    """None if it stays."""


class BlobList(JsonObject):
    """``GET /1/blobs``."""

    blobs: list[Blob]
    used_bytes: int
    bytes_max: int
    """0 without a bound."""
    free_bytes: int
    """Of the disk."""
    reserve_bytes: int


class StoredBlob(JsonObject):
    """``POST /1/blobs``."""

    digest: str
    bytes: int


class UploadProgress(JsonObject):
    """``POST /1/uploads/{digest}``."""

    at: int
    """Where the next piece must begin."""
    is_stored: bool


class CollectedBlobs(JsonObject):
    """``POST /1/blobs/collect``."""

    removed: list[str]


class VerifiedBlob(JsonObject):
    """``POST /1/blobs/verify``."""

    is_sound: bool


class DatabaseCopy(JsonObject):
    """``POST /1/database/copy``: the path of the copy."""

    file: str
