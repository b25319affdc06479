"""Finds out whether this site's updates were counted, from bytes that this site can check itself.

The register names the last round's contributions by digest, and each of them names the one before. From the
committed value on, every link is hashed here and compared with what this site has made. The site that aggregates
can leave an update out, which shows, but it cannot claim to have counted it.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import Literal

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.record_losses import RecordLoss
from agent.logic.federation.rounds.participant import Update
from agent.logic.federation.rounds.update_weighting import made_for
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions, JobValue, blob_digest
from agent.wire.messagepack_codec import unpack

ROUNDS_MAX = 10_000
"""Most rounds that a job may have."""

Standing = Literal["counted", "not counted", "open"]


class UpdateOutcome(Struct):
    """The outcome of one update of this site."""

    round: int
    update: Digest
    samples: int
    standing: Standing
    """``open``: no round that could have counted it is committed yet, or a later one still may."""
    among: int
    """Number of updates that the round counted; 0 while it is open."""
    epoch: int
    aggregator: SiteId | None
    counted_in: int
    """The round that counted it, which may be a later one; 0: none."""


class UpdateAudit(Struct):
    """All updates of this site, and what is wrong with the rounds that should have counted them."""

    rows: tuple[UpdateOutcome, ...]
    findings: tuple[str, ...]
    """Problems found; empty if every committed round matches its digest and follows from the one before."""
    rounds: int
    """Committed rounds that were checked."""
    unverifiable: tuple[str, ...] = ()
    """Those of ``findings`` that say only that this site has lost the records to compare a round with."""


def verify(
    me: SiteId,
    value: JobValue | None,
    read: Callable[[Digest], bytes | None],
    updates: Sequence[Update],
    staleness_max: int = 0,
    losses: Sequence[RecordLoss] = (),
) -> UpdateAudit:
    """Follow the committed rounds back to the first, and look for this site's updates in them.

    Args:
        me: the site whose updates are checked.
        value: the newest value that a majority of the committee has confirmed; None: no site has claimed the job.
        read: the bytes of a blob; None if it is not here.
        updates: what this site made, by its own records; the last of each round.
        staleness_max: how many rounds late the job may count an update.
        losses: the periods from which ``updates`` may be missing.
    """
    chain, findings = _chain(value, read)
    committed = 0 if value is None else value.round
    own = {update.round: update for update in updates}
    seen: Counter[tuple[str, Digest]] = Counter()
    counted: dict[Digest, int] = {}
    unverifiable: list[str] = []
    for number, content in sorted(chain.items()):
        for entry in content.entries:
            # Two sites with the same data may make the same bytes.
            seen[entry.region or entry.site.hex(), entry.update] += 1
            if entry.site == me and not entry.region:
                counted.setdefault(entry.update, number)
                meant_for = made_for(entry, number)
                update = own.get(meant_for)
                if not 0 <= number - meant_for <= staleness_max:
                    findings.append(f"round {number} counts an update for round {entry.round}, which the job forbids")
                elif update is not None and update.digest == entry.update:
                    findings += _compared(number, content, entry, update)
                elif (loss := _find_loss(losses, chain.get(meant_for - 1), content)) is not None:
                    unverifiable.append(f"this site cannot vouch for its update in round {number}: {loss.describe()}")
                else:
                    findings.append(f"round {number} counts an update that this site has no record of")
    is_training = value is not None and value.state == "running"
    decided = committed - staleness_max if is_training else committed
    rows = tuple(
        _row(update, counted.get(update.digest, 0), chain, decided)
        for update in sorted(updates, key=lambda own_update: own_update.round)
    )
    findings += [
        f"update {update.hex()[:16]} was counted {times} times" for (_, update), times in seen.items() if times > 1
    ]
    findings += _samples_counted_twice(chain)
    return UpdateAudit(rows, (*findings, *unverifiable), len(chain), tuple(unverifiable))


def _find_loss(
    losses: Sequence[RecordLoss], before: Contributions | None, counting: Contributions
) -> RecordLoss | None:
    """Return a loss that can include an update which was made between the ends of these two rounds.

    A time that is not known, as with an aggregator of an older release, rules out no loss.
    """
    earliest_s = before.at_ms / 1000 if before is not None else 0.0
    latest_s = counting.at_ms / 1000 or inf
    return next((loss for loss in losses if loss.since_s <= latest_s and earliest_s <= loss.until_s), None)


def _samples_counted_twice(chain: Mapping[int, Contributions]) -> list[str]:
    """Name the first samples of a shared dataset that two updates of one epoch have."""
    spans = sorted(
        (span, number) for number, content in chain.items() for entry in content.entries for span in entry.spans
    )
    for (before, round_before), (span, round_) in pairwise(spans):
        if (before.epoch, before.shard) == (span.epoch, span.shard) and span.first < before.end:
            return [f"rounds {round_before} and {round_} count the same samples of shard {span.shard} in one epoch"]
    return []


class RegionAudit(Struct):
    """Which round of the whole job has counted each round of a region."""

    counted_in: Mapping[int, int]
    findings: tuple[str, ...]
    """Problems found; empty if the whole job has counted each round of the region exactly once."""


def verify_region(
    name: str, whole: JobValue | None, region: JobValue | None, read: Callable[[Digest], bytes | None]
) -> RegionAudit:
    """Follow both chains, the whole job's and the region's, and compare what one says of the other.

    Args:
        name: the region's name.
        whole: the newest confirmed value of the whole job.
        region: the newest confirmed value of the region's register.
        read: the bytes of a blob; None if it is not here.
    """
    rounds, findings = _chain(whole, read)
    made, _ = _chain(region, read)  # ``verify`` reports the findings of this chain
    counted_in: dict[int, int] = {}
    # Rounds that were lost with the region's majority are gone, and others have their numbers now.
    was_recovered = region is not None and region.recoveries > 0
    for number, content in sorted(rounds.items()):
        for entry in content.entries:
            if entry.region != name:
                continue
            for round_ in range(entry.after + 1, min(entry.until, max(made, default=0)) + 1):
                if round_ in counted_in and not was_recovered:
                    findings += [f"round {round_} of the region was counted twice"]
                counted_in[round_] = number
            last = made.get(entry.until)
            if last is not None and last.parameters != entry.update and not was_recovered:
                findings += [f"round {number} counts an update that the region has not made"]
    for number, content in sorted(made.items()):
        started = rounds.get(content.above - 1)
        if content.above > 1 and started is not None and started.parameters != content.base:
            findings += [f"round {number} of the region does not start from the whole job's"]
    return RegionAudit(counted_in, tuple(findings))


def _chain(
    value: JobValue | None, read: Callable[[Digest], bytes | None]
) -> tuple[dict[int, Contributions], list[str]]:
    rounds: dict[int, Contributions] = {}
    if value is None:
        return rounds, []
    name, number = value.contributions, value.round
    parameters = value.parameters if value.above is None or value.alone else None
    if value.state == "running" and value.round == value.cycle.after:  # a cycle may have begun anew
        parameters = None
    while name is not None and len(rounds) < ROUNDS_MAX:
        content = _named(name, read(name))
        if isinstance(content, str):
            return rounds, [f"round {number}: {content}"]
        is_next = parameters is None or content.parameters == parameters
        if (content.job, content.round) != (value.job, number) or not is_next:
            return rounds, [f"round {number}: the next round does not follow from it"]
        rounds[number] = content
        # A region's round may start from the whole job's parameters; see ``verify_region``.
        parameters = None if content.above or content.is_fresh else content.base
        name, number = content.previous, number - 1
    return rounds, [f"round {number}: no later round links to its list of updates"] if number > 0 else []


def _named(name: Digest, data: bytes | None) -> Contributions | str:
    if data is None:
        return "its list of updates is not here yet"
    if blob_digest(data) != name:
        return "its list of updates does not match its digest"
    try:
        return unpack(Contributions, data)
    except Malformed as error:
        return f"its list of updates cannot be read ({error.what})"


def _row(update: Update, counted_in: int, chain: Mapping[int, Contributions], decided: int) -> UpdateOutcome:
    """``decided``: the last round whose updates can no longer be counted."""
    content = chain.get(counted_in or update.round)
    standing: Standing = "counted" if counted_in else "open"
    if not counted_in and update.round <= decided:
        standing = "not counted"
    if content is None or standing == "open":
        return UpdateOutcome(update.round, update.digest, update.samples, standing, 0, 0, None, 0)
    return UpdateOutcome(
        update.round,
        update.digest,
        update.samples,
        standing,
        len(content.entries),
        content.epoch,
        content.aggregator,
        counted_in,
    )


def _compared(number: int, content: Contributions, entry: Contribution, update: Update) -> list[str]:
    """Compare what a round says of this site's update with this site's records."""
    found = []
    if update.samples != entry.samples:
        found.append(f"round {number} counts {entry.samples} samples of this site, which had {update.samples}")
    if update.base != (entry.started_from or content.base):
        found.append(f"round {number} counts an update that started from other parameters")
    return found
