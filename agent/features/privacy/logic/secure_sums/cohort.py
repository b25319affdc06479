"""The sites of one secure sum, to which all of its seeds are bound."""

from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Final

from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.messagepack_codec import AtMost, Length, Range, pack

SITES_MAX: Final = SUM_SITES_MAX
KEY_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Cohort:
    """What the sites of a sum have to agree on. If they disagree, they cannot decrypt each other's shares."""

    context: Annotated[bytes, AtMost(256)]
    """Names this sum and no other, with everything that its numbers depend on."""
    keys: Annotated[tuple[Annotated[bytes, Length(KEY_BYTES)], ...], AtMost(SITES_MAX)]
    """Each site's X25519 key for this sum. The caller has verified whose they are."""
    threshold: Annotated[int, Range(2, SITES_MAX)]
    """The number of sites whose shares are needed to open the sum."""

    @property
    def digest(self) -> bytes:
        """SHA-256 of all fields."""
        return sha256(b"atoll secure sum 1" + pack(self)).digest()

    @property
    def places(self) -> range:
        """The places of all sites."""
        return range(len(self.keys))


def threshold_of(sites: int, colluders: int) -> int:
    """Return a group size such that any two groups of that size among ``sites`` have an honest site in common."""
    return (sites + colluders) // 2 + 1
