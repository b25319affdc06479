"""Which updates a round counts, and how much each weighs in the mean.

An update that comes too late for its round counts in a later one if the job allows it (``staleness_max``). The
round then adds what the update changed in the parameters that it started from, with a lower weight: its samples
divided by the square root of one more than the rounds that it is late.

Rule: an update is counted once. An aggregator counts a late one only if it knows every round that may have
counted it before.

Source: Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous Aggregation", section 5.
"""

from collections.abc import Callable
from math import isqrt

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions
from agent.wire.mesh_calls import Metrics, Offer, Summand


class CountedUpdate(Struct):
    """An update that the open round counts; fixed when the averaging starts."""

    offer: Offer
    site: SiteId
    """The site that offered it and can send it."""
    region: str = ""
    """Empty if the site takes part by itself."""
    late_by: int = 0
    """Rounds between the one that it was made for and this one."""
    is_outlier: bool = False
    """Known only once the round's rule has compared the updates."""

    def summand(self, part: int | None = None) -> Summand:
        """The term of the weighted sum for one ``part`` of the update, or for the whole update."""
        offer = self.offer
        return Summand(
            offer.update if part is None else offer.parts[part],
            self.site,
            weight_of(offer.samples, self.late_by),
            offer.base if self.late_by else None,
        )

    def contribution(self, built_in: Metrics = ()) -> Contribution:
        """What the committed round says about the update; ``built_in``: the metrics of its counts."""
        offer = self.offer
        return Contribution(
            self.site,
            offer.update,
            offer.samples,
            offer.metrics,
            offer.round if self.late_by else 0,
            offer.base if self.late_by else None,
            self.region,
            offer.after,
            offer.until,
            built_in,
            is_outlier=self.is_outlier,
        )


def weight_of(samples: int, late_by: int) -> int:
    """Weight of an update in the mean, in samples; at least 1.

    A whole number, so that every aggregator computes the same: ``floor(samples / sqrt(1 + late_by))``.

    Args:
        samples: how many it was trained on, > 0.
        late_by: rounds between the one it was made for and the one that counts it, >= 0.
    """
    return max(1, isqrt(samples * samples // (1 + late_by)))


def made_for(entry: Contribution, counted_in: int) -> int:
    """The round that a counted update was made for."""
    return entry.round or counted_in


def is_counted(site: SiteId, round_: int, known: Callable[[int], Contributions | None], until: int) -> bool | None:
    """Whether a round up to ``until`` has counted the update that ``site`` made for ``round_``.

    Returns:
        None if some of those rounds are not ``known`` and none of the others has counted it.
    """
    is_all_known = True
    for number in range(round_, until + 1):
        content = known(number)
        if content is None:
            is_all_known = False
        elif any(entry.site == site and made_for(entry, number) == round_ for entry in content.entries):
            return True
    return False if is_all_known else None


def late_by(
    site: SiteId,
    round_: int,
    base: Digest,
    open_round: int,
    staleness_max: int,
    known: Callable[[int], Contributions | None],
) -> int | None:
    """How many rounds late an update is; None if the open round may not count it.

    Args:
        site: the site that made it.
        round_: the round that it was made for.
        base: the parameters that it started from.
        open_round: the round that is being collected.
        staleness_max: the job's limit, in rounds.
        known: returns what a committed round counted, or None if this site has not read it.
    """
    late = open_round - round_
    if not 0 < late <= staleness_max:
        return None
    if is_counted(site, round_, known, open_round - 1) is not False:
        return None
    own_round = known(round_)
    return late if own_round is not None and own_round.base == base else None
