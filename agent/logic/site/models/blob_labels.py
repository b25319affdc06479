"""The residency labels of the blobs that members may fetch from this site, and the readers of updates."""

from collections.abc import Callable, Iterator, MutableMapping

from agent.foundation.ids import Digest, SiteId
from agent.wire.gateway_control_messages import READERS_MAX


class BlobLabels(MutableMapping[Digest, tuple[str, ...]]):
    """A dict that reports its changes: comparing 200,000 labels to find one would stall the site."""

    def __init__(self) -> None:
        """Set ``on_change`` to be told of each blob whose label is set, changed or removed."""
        self._labels: dict[Digest, tuple[str, ...]] = {}
        self._readers: dict[Digest, tuple[SiteId, ...]] = {}
        self.on_change: Callable[[Digest], None] = lambda _: None

    def __getitem__(self, digest: Digest) -> tuple[str, ...]:
        """The jurisdictions to which the blob may go; empty = any."""
        return self._labels[digest]

    def __setitem__(self, digest: Digest, label: tuple[str, ...]) -> None:
        """Let members fetch the blob."""
        self.give(digest, label, None)

    def give(self, digest: Digest, label: tuple[str, ...], readers: tuple[SiteId, ...] | None) -> None:
        """Set the label; ``readers``: as in ``agent.logic.federation.state.events.Label``."""
        before = self._labels.get(digest), self.readers(digest)
        if readers is None:
            self._readers.pop(digest, None)
        elif digest in self._readers or digest not in self._labels:
            earlier = (site for site in self._readers.get(digest, ()) if site not in readers)
            self._readers[digest] = (*earlier, *readers)[-READERS_MAX:]
        self._labels[digest] = label
        if before != (label, self.readers(digest)):
            self.on_change(digest)

    def readers(self, digest: Digest) -> tuple[SiteId, ...] | None:
        """The only sites that may fetch the blob; None: its label alone decides."""
        return self._readers.get(digest)

    def allows(self, digest: Digest, site: SiteId) -> bool:
        """Whether a site in the right jurisdiction may fetch the blob."""
        return digest in self._labels and site in self._readers.get(digest, (site,))

    def __delitem__(self, digest: Digest) -> None:
        """Stop offering the blob."""
        del self._labels[digest]
        self._readers.pop(digest, None)
        self.on_change(digest)

    def __iter__(self) -> Iterator[Digest]:
        """The blobs, the oldest label first."""
        return iter(self._labels)

    def __len__(self) -> int:
        """Number of blobs."""
        return len(self._labels)
