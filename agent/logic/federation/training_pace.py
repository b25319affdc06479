"""Computes how fast a job trains, from what its committed rounds record. Every view of a job gets its figures here.

A round's length is measured by its aggregator, and a site's training by that site, each on a monotonic clock. Only such
lengths are compared, never times of day. A round that was paused or has changed its aggregator has no length, and is in
no rate. Whatever was not measured is None.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import ceil, isfinite
from statistics import fmean, median

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.federation.state.history import CommittedRound, RoundHistory
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions
from agent.logic.federation.state.metric_averaging import RoundMetrics, metrics_of_round
from agent.logic.federation.time_left import FIRST_S_MIN, ROUNDS_LOOKED_AT
from agent.wire.catalog_documents import JobLength
from agent.wire.training_work import TimeSpent, Work

SECONDS_MIN = 1e-6
"""A shorter training was not measured."""
ROUNDING = 1e-6
"""A share of a round that is only an error of floating-point numbers."""


class UpdateWork(Struct):
    """The training behind one counted update."""

    site: SiteId
    region: str
    rounds: range
    """From the round that it was made for to the one that has counted it."""
    seconds: float | None
    work: Work | None
    spent: TimeSpent | None


class RoundWork(Struct):
    """What a committed round tells of the job's pace."""

    round: int
    took_s: float | None
    step: int | None
    passes: float | None
    held_out_loss: float | None
    """Of the parameters that the round started from."""
    updates: tuple[UpdateWork, ...]


class TimeShares(Struct):
    """The shares of its rounds' time in which a site did not train, by the fields of ``TimeSpent``."""

    evaluating: float
    parameters: float
    data: float
    result: float
    other: float


class SitePace(Struct):
    """One site's or region's figures."""

    site: SiteId
    region: str
    train_loss: float | None
    unit: str | None
    per_s: float | None
    """Its speed while it trains."""
    training_share: float | None
    """The share of its rounds' time in which it trained."""
    time_shares: TimeShares | None
    """With ``training_share`` they add up to 1."""


class Pace(Struct):
    """A job's figures in some rounds."""

    train_loss: float | None
    """Of the last of them."""
    unit: str | None
    per_s: float | None
    """The counted work of all sites, divided by the rounds' whole time."""
    training_share: float | None
    """The mean over the sites."""
    round_s: float | None
    sites: tuple[SitePace, ...]


def read_work(content: Contributions, metrics: RoundMetrics | None = None) -> RoundWork:
    """Return the part of a round's record that the figures need; ``metrics``: its own, if they are at hand."""
    return RoundWork(
        content.round,
        content.took_ms / 1000 or None,
        content.totals.steps or None,
        content.totals.passes or None,
        dict((metrics or metrics_of_round(content)).metrics).get("loss"),
        tuple(_update_work(entry, content.round) for entry in content.entries),
    )


def _update_work(entry: Contribution, round_: int) -> UpdateWork:
    # Without steps or spans, the amount only weights the update: the code may have gone over it several times.
    work = entry.work if entry.work is not None and (entry.work.steps or entry.spans) else None
    seconds = dict(entry.metrics).get("train_s") if work is None else work.seconds
    is_measured = seconds is not None and seconds >= SECONDS_MIN
    rounds = range(entry.round or round_, round_ + 1)
    spent = entry.work.spent if entry.work else None
    return UpdateWork(entry.site, entry.region, rounds, seconds if is_measured else None, work, spent)


def recent_rounds(history: RoundHistory) -> list[int]:
    """Return the numbers of the last rounds that are known here, from which a job's present figures come."""
    last = max(history.rounds, default=0)
    return [number for number in range(last - ROUNDS_LOOKED_AT + 1, last + 1) if number in history.rounds]


def recent_work(history: RoundHistory) -> list[RoundWork]:
    """Return those of ``recent_rounds`` that are in memory; none once the job is over."""
    rounds = (history.rounds[number] for number in recent_rounds(history))
    return [read_work(known.content, known.round_metrics) for known in rounds if isinstance(known, CommittedRound)]


def lengths_s(rounds: Iterable[RoundWork]) -> dict[int, float]:
    """Return the length of each round that has one."""
    return {work.round: work.took_s for work in rounds if work.took_s}


def measure(rounds: Sequence[RoundWork], took_s: Mapping[int, float]) -> Pace:
    """Return the figures of ``rounds``, which are in order. ``took_s`` may also have earlier ones, for late updates."""
    by_party: dict[str | SiteId, list[UpdateWork]] = defaultdict(list)
    for work in rounds:
        for update in work.updates:
            by_party[update.region or update.site].append(update)
    sites = tuple(_measure_site(updates, took_s) for updates in by_party.values())
    shares = [site.training_share for site in sites if site.training_share is not None]
    timed = [work for work in rounds if work.round in took_s]
    whole_s = sum(took_s[work.round] for work in timed)
    unit = _common_unit([update for work in rounds for update in work.updates])
    amount = sum(update.work.amount for work in timed for update in work.updates if update.work)
    return Pace(
        _mean_loss(rounds[-1].updates) if rounds else None,
        unit,
        amount / whole_s if unit and timed else None,
        fmean(shares) if shares else None,
        whole_s / len(timed) if timed else None,
        sites,
    )


def _measure_site(updates: Sequence[UpdateWork], took_s: Mapping[int, float]) -> SitePace:
    measured = [update for update in updates if update.seconds]
    unit = _common_unit(measured)
    amount = sum(update.work.amount for update in measured if update.work)
    timed = [
        update
        for update in measured
        if 0 < len(update.rounds) <= len(took_s) and all(number in took_s for number in update.rounds)
    ]
    whole_s = sum(took_s[number] for number in {number for update in timed for number in update.rounds})
    last = updates[-1]
    return SitePace(
        last.site,
        last.region,
        last.work.loss if last.work else None,
        unit,
        amount / _seconds(measured) if unit else None,
        min(1.0, _seconds(timed) / whole_s) if timed else None,
        _measure_time_shares(timed, whole_s),
    )


def _measure_time_shares(updates: Sequence[UpdateWork], whole_s: float) -> TimeShares | None:
    """Divide the rest of the rounds' time. What the site has not measured, such as the start of a job, is ``other``."""
    spent = [update.spent for update in updates if update.spent is not None]
    if not spent or len(spent) < len(updates):
        return None
    rest_s = max(0.0, whole_s - _seconds(updates))
    parts_s = (
        sum(times.evaluating_s for times in spent),
        sum(times.parameters_s for times in spent),
        sum(times.data_s for times in spent),
        sum(times.result_s for times in spent),
    )
    # A site reports a wait with its next update, so its times are of a slightly earlier period, and may not fit.
    scale = rest_s / sum(parts_s) if sum(parts_s) > rest_s else 1.0
    evaluating, parameters, data, result = (scale * seconds / whole_s for seconds in parts_s)
    return TimeShares(evaluating, parameters, data, result, other=max(0.0, rest_s - sum(parts_s)) / whole_s)


def _seconds(updates: Iterable[UpdateWork]) -> float:
    return sum(update.seconds or 0.0 for update in updates)


def _common_unit(updates: Sequence[UpdateWork]) -> str | None:
    """Return the unit in which all of the updates have told their work; a sum of only some would be too low."""
    units = {update.work.unit if update.work else None for update in updates}
    return units.pop() if len(units) == 1 else None


def _mean_loss(updates: Sequence[UpdateWork]) -> float | None:
    """Return the mean of the reported losses, weighted by the work if that can be compared."""
    reporting = [update for update in updates if update.work and update.work.loss is not None]
    is_weighted = _common_unit(reporting) is not None
    losses = [(work.loss or 0.0, work.amount if is_weighted else 1) for update in reporting if (work := update.work)]
    total = sum(weight for _, weight in losses)
    mean = sum(loss * (weight / total) for loss, weight in losses) if total else None
    return mean if mean is not None and isfinite(mean) else None


def speed(work: Work) -> float | None:
    """Return the samples or tokens a second of a site's training so far."""
    return work.amount / work.seconds if work.steps and work.seconds >= SECONDS_MIN else None


def usual_round_s(rounds: Sequence[RoundWork]) -> float | None:
    """Return how long the next rounds will probably take. A short first round is mostly the start of the trainers."""
    took_s = [took for number, took in lengths_s(rounds).items() if number > 1 or took >= FIRST_S_MIN]
    return median(took_s) if took_s else None


def last_round(length: JobLength, rounds: Sequence[RoundWork]) -> int | None:
    """Return the round with which the job will probably end; None if it ends by passes whose pace is unknown."""
    if not length.passes:
        return length.rounds
    known = [(work.round, work.passes) for work in rounds if work.passes]
    if not known:
        return None
    (first, passes_before), (newest, passes) = known[0] if len(known) > 1 else (0, 0.0), known[-1]
    if passes <= passes_before:
        return None
    needed = (length.passes - passes) * (newest - first) / (passes - passes_before)
    return min(length.rounds, newest + max(0, ceil(min(needed, length.rounds) - ROUNDING)))
