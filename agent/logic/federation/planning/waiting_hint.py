"""Tells which keys of a job file would help sites that lose their time by waiting for the rounds' results."""

from collections.abc import Sequence
from statistics import fmean
from typing import Any, Final

from agent.logic.federation.job_spec_exchange_keys import problems_of_exchange
from agent.logic.federation.job_spec_update_keys import NO_PRIVACY_KEYS, problems_of_updates
from agent.logic.federation.planning.exchange_choice import NEGLIGIBLE_S, OVERLAP
from agent.logic.federation.training_pace import Pace
from agent.logic.membership.member_addresses import is_hidden
from agent.wire.catalog_documents import RANGES_MAX, Job
from agent.wire.membership_records import SiteRecord

WAITING_SHARE_MIN: Final = 0.2
"""Less waiting is not worth the loss that fewer bits and overlap cost."""
FEWEST_BITS: Final = 4
RANGES_SITES_MIN: Final = 3
"""Two sites send as much with ranges as without."""


def hint_on_waiting(job: Job, pace: Pace, records: Sequence[SiteRecord]) -> str:
    """Return one sentence if waiting for results is the sites' largest loss of time, and a large one; otherwise "".

    ``records``: of those sites of ``pace`` that are still members.
    """
    measured = [site.time_shares for site in pace.sites if site.time_shares is not None]
    if not measured or pace.round_s is None:
        return ""
    waiting = fmean(shares.result for shares in measured)
    others = zip(*((shares.evaluating, shares.parameters, shares.data) for shares in measured), strict=True)
    if waiting < max(WAITING_SHARE_MIN, *map(fmean, others)):
        return ""
    finding = f"sites wait for the round's result {waiting:.0%} of the time"
    # The site that finishes last waits only for the exchange. What the others wait beyond that is for this site.
    exchange = min(shares.result for shares in measured)
    if exchange < waiting / 2 and not job.round_seconds:
        return f"{finding}, mostly for slower sites; in the next job, round_seconds lets all train equally long"
    longer = "round_seconds" if job.round_seconds else "round_steps"
    helpful = _find_helpful_keys(job, records) if exchange * pace.round_s >= NEGLIGIBLE_S else {}
    keys = ", ".join(f"{key} = {value}" for key, value in helpful.items())
    return f"{finding}; in the next job, try {f'{keys}, or ' if keys else ''}longer rounds ({longer})"


def _find_helpful_keys(job: Job, records: Sequence[SiteRecord]) -> dict[str, float]:
    """Return the keys that shorten the wait, which the job does not use yet although its other keys allow them."""
    helpful: dict[str, float] = {}
    if job.ranges == 1 and (ranges := _count_helpful_ranges(records)) > 1:
        helpful["ranges"] = ranges
    if job.update_bits > FEWEST_BITS:
        helpful["update_bits"] = FEWEST_BITS
    if job.result_bits > FEWEST_BITS:
        helpful["result_bits"] = FEWEST_BITS
    if not job.overlap:
        helpful["overlap"] = OVERLAP
    return {key: value for key, value in helpful.items() if _may_set(job, key, value)}


def _count_helpful_ranges(records: Sequence[SiteRecord]) -> int:
    """Return one range for each site that would average one, which a metered site does not.

    Ranges between two sites behind NAT pass a hub, whose link may then carry more than an aggregator's does now.
    """
    if len(records) < RANGES_SITES_MIN or sum(map(is_hidden, records)) > 1:
        return 1
    return min(sum(not record.is_metered for record in records), RANGES_MAX)


def _may_set(job: Job, key: str, value: float) -> bool:
    """A job with ``[privacy]`` reports no times, so that table need not be considered."""
    keys: dict[str, Any] = {
        "recipe": job.recipe,
        "rule": job.robust_rule or "mean",
        "correction": job.correction,
        "proximal": job.proximal,
        "sites_per_round": job.sites_per_round,
        "evaluate_only": job.evaluate_only,
        key: value,
    }
    if job.repeat is not None:
        keys["repeat"] = {}
    return not [*problems_of_exchange(keys), *problems_of_updates(keys, NO_PRIVACY_KEYS)]
