"""What sites send with their masked numbers, and what the site that adds them up does with it."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import combinations, islice
from typing import Annotated, Final

from agent.features.privacy.logic.secure_sums.cohort import SITES_MAX, Cohort
from agent.features.privacy.logic.secure_sums.masks import added
from agent.features.privacy.logic.secure_sums.shamir import SHARE_BYTES, combine, factors_of
from agent.foundation.errors import Malformed
from agent.logic.training.masking_messages import Mask
from agent.wire.messagepack_codec import AtMost, Range

CHECK_BYTES: Final = 16
TAG_BYTES: Final = 16
"""The size of AES-GCM's authentication tag."""
ROW_BYTES_MAX: Final = 16 << 20
"""A row is one Python integer, and adding it blocks the process for 2 ms a MiB."""
BOX_BYTES_MAX: Final = SITES_MAX * SHARE_BYTES + TAG_BYTES
PACKED_BYTES_MAX: Final = 2 * ROW_BYTES_MAX + 2 * SITES_MAX**2 * BOX_BYTES_MAX
"""Of a packed ``Envelope`` or ``Tally``."""
GROUPS_MAX: Final = 700
"""The most groups of sites whose shares are tried. It is enough to leave out any two of 35 sites."""

Row = Annotated[bytes, AtMost(ROW_BYTES_MAX)]
Place = Annotated[int, Range(0, SITES_MAX - 1)]


class SitesAtFault(Malformed):
    """Some sites have sent what does not fit the cohort."""

    def __init__(self, what: str, places: Iterable[int]) -> None:
        """``places`` holds the places of these sites in the cohort."""
        super().__init__(what, why="a site is faulty, or was shown another cohort")
        self.places = tuple(places)


@dataclass(frozen=True, slots=True)
class SealedShares:
    """A site's shares of all its seeds: its own seed, and the seed that it has in common with each other site."""

    checks: Annotated[bytes, AtMost(SITES_MAX * CHECK_BYTES)]
    """``check_of`` each seed, by the other site's place."""
    boxes: Annotated[tuple[Annotated[bytes, AtMost(BOX_BYTES_MAX)], ...], AtMost(SITES_MAX)]
    """For each place in the cohort, the encrypted shares that only the site at that place can open."""


@dataclass(frozen=True, slots=True)
class Envelope:
    """A site's masked rows, and its sealed shares."""

    shares: SealedShares
    figures: Row = b""
    """Masked with ``Stream.FIGURES``."""
    wide: Row = b""
    """Masked with ``Stream.WIDE``."""


@dataclass(frozen=True, slots=True)
class Tally:
    """The envelopes of the survivors, with their rows added up."""

    survivors: Annotated[tuple[Place, ...], AtMost(SITES_MAX)]
    """In rising order."""
    shares: Annotated[tuple[SealedShares, ...], AtMost(SITES_MAX)]
    figures: Row
    wide: Row

    def __post_init__(self) -> None:
        """Refuse a tally that names a site twice, or lacks shares."""
        if [*self.survivors] != sorted({*self.survivors}) or len(self.shares) != len(self.survivors):
            raise ValueError("the survivors and their shares do not fit")

    def boxes_for(self, place: int) -> list[bytes]:
        """Return what each survivor has sealed for this site."""
        return [sealed.boxes[place] if place < len(sealed.boxes) else b"" for sealed in self.shares]


def check_of(seed: bytes) -> bytes:
    """Return a check value that shows whether shares were combined into the right seed."""
    return sha256(b"atoll seed check" + seed).digest()[:CHECK_BYTES]


def tally_of(cohort: Cohort, envelopes: Iterable[tuple[int, Envelope]], figures: int, wide: int = 0) -> Tally:
    """Add up the envelopes of these places, whose rows must have ``figures`` and ``wide`` bytes.

    Raises:
        SitesAtFault: their envelopes have other sizes.
    """
    sites, shares, faulty = len(cohort.keys), {}, []
    sums = bytes(figures), bytes(wide)
    wanted = figures, wide, sites * CHECK_BYTES, [sites * SHARE_BYTES + TAG_BYTES] * sites
    for place, envelope in envelopes:
        sizes = len(envelope.figures), len(envelope.wide), len(envelope.shares.checks)
        if (*sizes, [*map(len, envelope.shares.boxes)]) != wanted or place in shares:
            faulty.append(place)
            continue
        shares[place] = envelope.shares
        sums = added(sums[0], envelope.figures), added(sums[1], envelope.wide)
    if faulty:
        raise SitesAtFault("an envelope of a secure aggregation has the wrong size", faulty)
    survivors = tuple(sorted(shares))
    return Tally(survivors, tuple(shares[place] for place in survivors), *sums)


def seeds_to_open(cohort: Cohort, survivors: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Return owner and partner of the masks that do not cancel in the survivors' sum.

    These are each survivor's own mask, and the masks between survivors and dropouts. They never include a mask between
    two survivors, or a dropout's own mask. So every single site's numbers stay hidden, even if they arrive late.
    """
    counted = set(survivors)
    for owner in sorted(counted):
        yield from ((owner, place) for place in cohort.places if place == owner or place not in counted)


def opening_masks(cohort: Cohort, tally: Tally, released: Mapping[int, bytes]) -> list[Mask]:
    """Return the masks that cancel the masks left in the survivors' sum.

    The result does not depend on which sites have released their shares.

    Args:
        cohort: of the sum.
        tally: has the checks of the seeds.
        released: by place, from ``SiteSecret.release``. Wrong shares do no harm while enough others are there.

    Raises:
        Malformed: too few shares are right; shares from more sites may help.
    """
    wanted = list(seeds_to_open(cohort, tally.survivors))
    checks = {place: sealed.checks for place, sealed in zip(tally.survivors, tally.shares, strict=True)}
    holders = sorted(place for place, data in released.items() if len(data) == len(wanted) * SHARE_BYTES)
    for group in islice(_groups(holders, cohort.threshold), GROUPS_MAX):
        factors, masks = factors_of(group), []
        for number, (owner, partner) in enumerate(wanted):
            at = slice(number * SHARE_BYTES, (number + 1) * SHARE_BYTES)
            seed = combine(factors, [released[place][at] for place in group])
            if check_of(seed) != checks[owner][partner * CHECK_BYTES :][:CHECK_BYTES]:
                break
            masks.append(Mask(seed, is_added=partner < owner))
        else:
            return masks
    raise Malformed(
        f"the shares of {len(released)} sites do not open the secure aggregation",
        why=f"it takes right ones from {cohort.threshold}",
    )


def _groups(holders: Sequence[int], size: int) -> Iterator[tuple[int, ...]]:
    """Return all groups of ``size`` holders, beginning with the groups that leave out few of the first holders."""
    for last in range(size - 1, len(holders)):
        for others in combinations(holders[:last], size - 1):
            yield (*others, holders[last])
