"""Which updates a round counts, and how much each weighs in the mean.

An update weighs as much as its work, if all updates of the round report theirs in one unit. Otherwise it weighs as much
as its samples.

An update that comes too late for its round counts in a later one if the job allows it (``staleness_max``). The
round then adds what the update changed in the parameters that it started from, with a lower weight: the usual one
divided by the square root of one more than the rounds that it is late.

Rule: an update is counted once. An aggregator counts a late one only if it knows every round that may have
counted it before.

Source: Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous Aggregation", section 5.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import isfinite, isqrt

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions
from agent.wire.mesh_calls import Metrics, Offer, Summand
from agent.wire.training_work import AMOUNT_MAX, Work, WorkTotals, count_samples

WEIGHT_BITS = 32
"""The weights of a round are scaled to a sum of so many bits, which an exact mean has room for."""
TOTAL_MAX = 2**63 - 1
"""No site could read a job state with a larger total. Only false reports get there."""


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
    amount: int = 0
    """Its weight if it is on time (``weighted_by_work``); 0: its samples."""

    def summand(self, part: int | None = None) -> Summand:
        """The term of the weighted sum for one ``part`` of the update, or for the whole update."""
        offer = self.offer
        return Summand(
            offer.update if part is None else offer.parts[part],
            self.site,
            weight_of(self.amount or offer.samples, self.late_by),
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
            spans=offer.spans,
            work=offer.work,
        )


def weighted_by_work(updates: Sequence[CountedUpdate]) -> tuple[CountedUpdate, ...]:
    """Return the updates of a round, each with its ``amount`` if their work can be compared."""
    if not (amounts := amounts_of([update.offer.work for update in updates])):
        return tuple(updates)
    return tuple(replace(update, amount=amount) for update, amount in zip(updates, amounts, strict=True))


def amounts_of(works: Sequence[Work | None]) -> list[int]:
    """Return the weights of updates with this work; empty if it cannot be compared."""
    if summed_work(works) is None:
        return []
    shift = max(0, sum(work.amount for work in works if work).bit_length() - WEIGHT_BITS)
    return [max(1, work.amount >> shift) for work in works if work]


def summed_work(works: Sequence[Work | None]) -> Work | None:
    """Return the work of sites that have trained side by side; None unless all report some, in one unit."""
    known = [work for work in works if work is not None and work.amount]
    if not known or len(known) < len(works) or len({work.unit for work in known}) > 1:
        return None
    losses = [(work.loss, work.amount) for work in known if work.loss is not None]
    with_loss = sum(amount for _, amount in losses)
    mean_loss = sum(loss * (amount / with_loss) for loss, amount in losses)
    return Work(
        min(AMOUNT_MAX, sum(work.amount for work in known)),
        known[0].unit,
        max(work.steps for work in known),
        sum(work.seconds for work in known) / len(known),
        mean_loss if losses and isfinite(mean_loss) else None,
    )


def totals_after(totals: WorkTotals, entries: Sequence[Contribution], round_steps: int) -> WorkTotals:
    """Return the totals with a round's work. Sites that do not tell theirs have made the job's ``round_steps``."""
    steps = max((round_steps if entry.work is None else entry.work.steps for entry in entries), default=0)
    steps = min(steps, round_steps or steps)  # all sites' schedules follow it, whatever one of them reports
    samples = tokens = 0
    for entry in entries:
        work = entry.work
        tokens += work.amount if work and work.unit == "tokens" else 0
        samples += count_samples(entry.spans) or (work.amount if work and work.unit == "samples" else 0)
    return WorkTotals(
        min(TOTAL_MAX, totals.steps + steps),
        min(TOTAL_MAX, totals.samples + samples),
        min(TOTAL_MAX, totals.tokens + tokens),
        totals.passes,
    )


def weight_of(samples: int, late_by: int) -> int:
    """Weight of an update in the mean, in samples; at least 1.

    A whole number, so that every aggregator computes the same: ``floor(samples / sqrt(1 + late_by))``.

    Args:
        samples: how many it was trained on, or its work; > 0.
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
