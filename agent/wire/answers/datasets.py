"""Shared datasets, and where their copies are."""

from agent.foundation.json_object import JsonObject


class DatasetRow(JsonObject):
    """A version of a shared dataset."""

    name: str
    version: str
    state: str
    """``current``, or ``replaced`` or ``removed`` while jobs still use it."""
    format: str
    bytes: int
    shards: int
    train_samples: int
    val_samples: int
    sequence: int | None
    """Tokens in a sample; None for the other formats."""
    residency: list[str]
    holders: list[str]
    """The sites that are to keep a whole copy."""
    jobs: list[str]
    """Those that use it and have not ended."""
    pushed_at: float
    readers: list[str] | None = None
    """Who may train on it besides the admins; ``any``: whoever may submit jobs. Absent in the answers of 0.6."""


class DatasetList(JsonObject):
    """``GET /1/datasets``."""

    datasets: list[DatasetRow]


class DatasetColumnRow(JsonObject):
    """See ``agent.logic.datasets.index.DatasetColumn``."""

    name: str
    kind: str


class DatasetColumns(JsonObject):
    """What only the index tells."""

    columns: list[DatasetColumnRow] | None
    """None if this site is outside the residency, or cannot get the index."""


class DatasetDetails(DatasetRow, DatasetColumns):
    """``GET /1/datasets/NAME``."""


class HeldShards(JsonObject):
    """What one site has of a version."""

    shards: int
    bytes: int
    is_complete: bool
    is_kept: bool
    """False if the shards are only in its cache, and may go at any time."""
    is_stand_in: bool = False
    """It keeps a copy in place of a dead holder."""
    problem: str
    """Why its copy does not grow; empty if nothing has failed."""


class SiteShards(JsonObject):
    """The answer to the question ``held-shards``."""

    versions: dict[str, HeldShards]
    """By the digest of the index in hex."""
    room_bytes: int
    """For further blobs."""
    can_stand_in: bool = False
    """Absent in the answers of releases that replace no holder."""


class CopyRow(JsonObject):
    """A holder's copy."""

    site: str
    state: str
    """``complete``, ``copying``, ``failing`` or ``unknown``."""
    bytes: int | None
    reason: str


class DatasetCopies(JsonObject):
    """``GET /1/datasets/NAME/copies``."""

    copies: list[CopyRow]


class ChosenHolders(JsonObject):
    """``POST /1/dataset-holders``; sites are ids in hex."""

    holders: list[str]
    this_site: str


class KeptUploads(JsonObject):
    """``POST /1/dataset-uploads``."""

    missing: int
    """Of the named blobs."""
    was_known: bool
    """Whether the site has kept uploads of this name before."""
