"""The ``dataset`` document: one version of a dataset that ``atoll dataset push`` has published."""

from collections.abc import Iterable
from typing import Annotated, Final, Literal

from agent.wire.catalog_documents import BlobDigest, Body
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.membership_records import Counter, Jurisdictions, Name, Site
from agent.wire.messagepack_codec import AtMost, Range, omitted

DATASET: Final = "dataset"
VERSION_CHARS: Final = 8
DATASET_CHARS_MAX: Final = NAME_CHARS_MAX - 1 - VERSION_CHARS
HOLDERS_MAX: Final = 64
"""Each holder asks all others about their copies."""
READERS_MAX: Final = 1000
EVERY_READER: Final = "any"
_Holders = Annotated[tuple[Site, ...], AtMost(HOLDERS_MAX)]


class SharedDataset(Body):
    """Every site reads it, whatever the residency, so it tells nothing of the samples but their number."""

    kind: Literal["dataset"]
    name: Name
    """``DATASET.VERSION``; see ``name_document``."""
    index: BlobDigest
    """See ``agent.logic.datasets.index``."""
    format: Name
    bytes: Counter
    shards: Counter
    train_samples: Counter
    val_samples: Counter
    sequence: Counter
    residency: Jurisdictions
    holders: _Holders
    """The sites that keep a whole copy."""
    former_holders: _Holders
    """These keep what they have until all ``holders`` have everything."""
    copies: Annotated[int, Range(0, HOLDERS_MAX)]
    """How many holders were asked for; 0: they were named."""
    pushed_ms: Counter
    is_active: bool = True
    """False once it is replaced or removed. Sites then keep it only for the jobs that still run."""
    readers: Annotated[tuple[Name, ...], AtMost(READERS_MAX)] | None = omitted(None)
    """The submitters and publishers whose jobs may use it besides the admins', or ``EVERY_READER``.

    None, which allows all too: a command of 0.6 has written the document.
    """

    def may_be_read_by(self, name: str) -> bool:
        """Whether the submitter or publisher of this name may train on it."""
        return self.readers is None or name in self.readers or EVERY_READER in self.readers

    @property
    def dataset(self) -> str:
        """The name that jobs use."""
        return self.name.rpartition(".")[0]

    @property
    def version(self) -> str:
        """The first digits of ``index``."""
        return self.name.rpartition(".")[2]

    @property
    def title(self) -> str:
        """``DATASET:VERSION``, for people."""
        return f"{self.dataset}:{self.version}"


def name_document(dataset: str, index: bytes) -> str:
    """Return the ``name`` of a version. Older sites pass on no document with a colon there."""
    return f"{dataset}.{index.hex()[:VERSION_CHARS]}"


def find_current(versions: Iterable[SharedDataset], dataset: str) -> SharedDataset | None:
    """Return the version that new jobs get. After pushes at the same time, several may be active."""
    active = (version for version in versions if version.is_active and version.dataset == dataset)
    return max(active, key=lambda version: (version.pushed_ms, version.name), default=None)


def find_by_index(versions: Iterable[SharedDataset], index: bytes, dataset: str) -> SharedDataset | None:
    """Return the version that a job names."""
    return next((version for version in versions if version.index == index and version.dataset == dataset), None)
