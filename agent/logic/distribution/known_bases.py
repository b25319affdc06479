"""What the blob store asks the site about *bases*: the stored blobs from which a new one may be put together."""

from collections.abc import Sequence
from typing import Protocol

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId


class Base(Struct):
    """A stored blob that may be like the new one."""

    digest: Digest
    graph: Digest | None = None
    """The first file of a model whose second file it is."""
    is_related: bool = False
    """Whether it belongs to another version of the same model."""
    is_as_open: bool = True
    """Whether every site that may read the new blob may also read this one.

    Only then are chunks put together from its tensors. Otherwise the author of the new blob could guess at its bytes,
    one at a time, and see from the chunks that are not asked for which guess was right.
    """


class KnownBases(Protocol):
    """The catalog and the residency labels, as far as they concern bases."""

    def choose(self, digest: Digest, newest: Sequence[Digest]) -> list[Base]:
        """Return the bases for a new blob, the likeliest first: other versions of its model, and some of ``newest``."""
        ...

    def may_hold(self, site: SiteId, base: Digest) -> bool:
        """Whether a member may fetch the blob from this site, and so may be told that it is here."""
        ...

    def is_metered(self, site: SiteId) -> bool:
        """Whether this site or that member pays for its traffic."""
        ...
