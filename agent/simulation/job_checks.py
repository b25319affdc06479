"""Checks the evidence of a simulated job; shares no code with the machines that made it.

It sees four things only: what acceptors made durable, what sites wrote to their disks, which messages
and pieces of work a site asked for, and every blob's bytes. From these it decides whether the rounds
are those of one job: without gap, without repeat, each update counted once, each mean of exactly the
updates that were named, each commit fenced by its epoch and made safe before it was made.
"""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from math import nan
from typing import Any

from agent.foundation.ids import Digest, SiteId
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.federation.rounds.evaluation import SiteEvaluations
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions, Evaluation, JobValue
from agent.wire.messagepack_codec import unpack
from agent.wire.secure_sum_messages import SumCohort

ROUNDING = 1e-9
"""Tolerance for means, which sum the same numbers in another order."""
ASKS_PER_SECOND_MAX = 30
"""Calls of one kind from one site to another: far above any need, far below what an endless loop makes."""
EFFECTS_AT_ONCE_MAX = 200
"""Effects of one site at one instant, besides a few for each other site."""
Sample = tuple[int, int, int]
"""An epoch, a shard, and a position in it."""


def named(data: bytes) -> Digest:
    """The digest of a blob of one chunk."""
    return digest_of(encode(build([data])))


def mean_of(base: Digest, updates: list[tuple[Digest, int, Digest | None]], carried: Digest | None) -> bytes:
    """The simulated mean, whose bytes name exactly what went into it.

    Args:
        base: the round's parameters.
        updates: each with its weight, and older parameters that it started from.
        carried: what the outer optimizer left in the round before.
    """
    parts = [u + weight.to_bytes(8, "big") + (older or b"") for u, weight, older in sorted(updates)]
    return b"mean\0" + sha256(base + b"".join(parts) + (carried or b"")).digest()


def carried_of(mean: bytes) -> bytes:
    """The simulated state of the outer optimizer after a mean."""
    return b"carried\0" + sha256(mean).digest()


def metrics_of(site: SiteId, parameters: Digest) -> tuple[tuple[str, float], ...]:
    """What a simulated site finds on its hold-out; every fourth one has no score."""
    score = (parameters[0] + site[0] / 256) / 257 if site[1] % 4 else nan
    return ("score", score), ("holdout", 1.0 + site[2])


def summed_metrics(sites: Iterable[SiteId], parameters: Digest) -> tuple[tuple[str, float], ...]:
    """What a secure sum of these sites tells of their metrics."""
    found = [dict(metrics_of(site, parameters)) for site in sites]
    scored = [metrics for metrics in found if metrics["score"] == metrics["score"]]
    if not (rows := sum(metrics["holdout"] for metrics in scored)):
        return ()
    return ("score", sum(metrics["score"] * metrics["holdout"] for metrics in scored) / rows), ("holdout", rows)


def weight_of(samples: int, late_by: int) -> int:
    """The largest whole ``w`` with ``w**2 * (1 + late_by) <= samples**2``, and at least 1."""
    weight = 0
    for bit in reversed(range(samples.bit_length())):
        if (weight | 1 << bit) ** 2 * (1 + late_by) <= samples**2:
            weight |= 1 << bit
    return max(1, weight)


@dataclass(frozen=True, slots=True)
class Chosen:
    """A register value that a majority of the committee had made durable under one ballot."""

    taken: Mapping[SiteId, float]
    """When each acceptor of that majority accepted it (its disk may have been slower)."""
    ballot: tuple[int, bytes]
    value: JobValue
    holders: int
    """Committee disks that held every blob which ``value`` names, at this moment."""
    committee: int
    """Size of the committee."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """A site closed or forgot its update for ``round`` when it had read ``read`` committed rounds."""

    site: int
    round: int
    read: int
    base: Digest
    """The parameters that it had started from."""


@dataclass(frozen=True, slots=True)
class NetworkCut:
    """A network cut, during which ``minority`` could not reach a majority of the committee."""

    began_at: float
    ended_at: float
    minority: frozenset[SiteId]


@dataclass(frozen=True, slots=True)
class Transfer:
    """A blob that one site has fetched from another."""

    ended_at: float
    source: int
    target: int
    digest: Digest


@dataclass(slots=True)
class JobRecording:
    """Everything that a run has recorded for the checks."""

    committee: tuple[SiteId, ...]
    rounds: int
    staleness_max: int = 0
    has_outer: bool = False
    blobs: dict[Digest, bytes] = field(default_factory=dict)
    """Every blob that was ever made."""
    updates: dict[Digest, tuple[SiteId, int, Digest, int]] = field(default_factory=dict)
    """Updates by digest: the site, the round, the parameters it started from, and its samples."""
    believed: list[tuple[int, JobValue]] = field(default_factory=list)
    """Values that sites went on from, according to their rows."""
    told: list[tuple[int, JobValue]] = field(default_factory=list)
    """Ends that sites have taken from a tombstone."""
    proposed: list[JobValue] = field(default_factory=list)
    """Every value that was ever sent in an Accept."""
    chosen: list[Chosen] = field(default_factory=list)
    histories: dict[int, dict[int, Mapping[str, Any]]] = field(default_factory=dict)
    """Durable rows of table ``rounds`` by site and round."""
    handed_over: list[tuple[int, int, int]] = field(default_factory=list)
    """Generation of a committee that was put in place, its sites that held all that the register named,
    and how many it has."""
    dropped: list[Dropped] = field(default_factory=list)
    cuts: list[NetworkCut] = field(default_factory=list)
    invitations: set[tuple[int, SiteId]] = field(default_factory=set)
    """(epoch, site) of every site that acted as the aggregator."""
    sites_per_round: int = 0
    patience: int = 0
    evaluate_only: bool = False
    asked: set[tuple[SiteId, int]] = field(default_factory=set)
    """(site, round) of every invitation that was sent."""
    trained: set[tuple[SiteId, int]] = field(default_factory=set)
    """(site, round) of every attempt to train."""
    unheld: list[str] = field(default_factory=list)
    """Work on blobs that were not on the site's disk."""
    loops: list[str] = field(default_factory=list)
    """Unbounded work at one instant, or too much of it in a second."""
    after_the_end: list[str] = field(default_factory=list)
    """What sites did after they had seen the end of the job."""
    unfinished: list[str] = field(default_factory=list)
    """Sites for which the job was not over long after all faults had ended."""
    buried: int = 0
    """Number of tombstones written."""
    is_cancelled: bool = False
    """The job was cancelled, so nothing has to be kept."""
    leftovers: list[str] = field(default_factory=list)
    """Blobs that were still on disks when nothing needed them."""
    is_secure: bool = False
    masked_for: dict[tuple[int, int], set[SumCohort]] = field(default_factory=dict)
    """The cohorts for which a site has masked, by site and round."""
    opened_for: dict[SumCohort, set[tuple[SiteId, ...]]] = field(default_factory=dict)
    """The sets of survivors for which any site has opened its shares."""
    leaks: list[str] = field(default_factory=list)
    """What left a site beside a secure sum."""
    region: str = ""
    """The region, if this is not the evidence of the whole job."""
    regions: dict[str, "JobRecording"] = field(default_factory=dict)
    """Evidence of the whole job's regions."""
    shards: tuple[int, ...] = ()
    """The sizes of the shards of the job's shared dataset."""
    passes: int = 0
    used: dict[Digest, tuple[Sample, ...]] = field(default_factory=dict)
    """The samples of each update, as its trainer has counted them."""
    tokens: dict[Digest, int] = field(default_factory=dict)
    """The same for its tokens."""
    voided: set[tuple[int, int]] = field(default_factory=set)
    """(site, round) of each update that an aggregator has declared void."""
    fetched_shards: Counter[int] = field(default_factory=Counter)
    """By site."""
    attempts: list[tuple[int, int, float, float]] = field(default_factory=list)
    """Site and round of each attempt on a shared dataset, its wait for shards, and its time of training."""
    begun_early: list[tuple[int, int]] = field(default_factory=list)
    """Site and round of each early attempt (``Train.then``)."""
    taken_over: list[tuple[int, int]] = field(default_factory=list)
    """Those that a ``Train`` has taken over."""
    unevaluated: set[Digest] = field(default_factory=set)
    """Updates whose sites were told not to evaluate."""
    transfers: list[Transfer] = field(default_factory=list)


def violations(evidence: JobRecording) -> list[str]:
    """Every broken rule, as sentences."""
    found = [
        *_fencing(evidence),
        *_one_history(evidence),
        *_counting(evidence),
        *_sampled(evidence),
        *_each_sample_once(evidence),
        *_best(evidence),
        *_stopped(evidence),
        *_sites_agree(evidence),
        *_beliefs(evidence),
        *_told(evidence),
        *_cuts(evidence),
        *_dropped(evidence),
        *_handed_over(evidence),
        *secrecy(evidence),
        *_summed(evidence),
    ]
    found += evidence.unheld
    found += evidence.loops
    found += evidence.after_the_end
    found += evidence.unfinished
    return found


def secrecy(evidence: JobRecording) -> Iterator[str]:
    """Check that each vector is in at most one sum that can be opened, with enough others, even if aggregators lie."""
    yield from evidence.leaks
    for (site, number), cohorts in sorted(evidence.masked_for.items()):
        if len(cohorts) > 1:
            yield f"site {site} has masked for {len(cohorts)} cohorts in round {number}"
    for cohort, sets in evidence.opened_for.items():
        if len(sets) > 1:
            yield f"shares of round {cohort.round} were opened for {len(sets)} sets of survivors"
        if (fewest := min(map(len, sets))) < max(cohort.sites_min, cohort.colluders + 2):
            yield f"shares of round {cohort.round} were opened for only {fewest} survivors"


def _summed(evidence: JobRecording) -> Iterator[str]:
    """Check that a secure round counts the sites whose sum was opened, and tells their metrics."""
    if not evidence.is_secure or evidence.regions:
        return
    opened = {(cohort.round, sites) for cohort, sets in evidence.opened_for.items() for sites in sets}
    for number, (_, content) in chain(evidence)[0].items():
        sites = tuple(entry.site for entry in content.entries)
        if sites and (number, sites) not in opened:
            yield f"round {number} counts other sites than the survivors of its sum"
        score = dict(summed_metrics(sites, content.base)).get("score", 0.0)
        if abs(score - dict(content.pooled).get("score", 0.0)) > ROUNDING:
            yield f"round {number} tells other metrics than those of its survivors"


def contents(evidence: JobRecording) -> dict[Digest, Contributions]:
    """Every contributions blob that a proposed value names, by digest."""
    names = {value.contributions for value in evidence.proposed} - {None}
    return {
        name: unpack(Contributions, evidence.blobs[name])
        for name in sorted(name for name in names if name is not None)
        if name in evidence.blobs
    }


def _fencing(evidence: JobRecording) -> Iterator[str]:
    """Check that an epoch has one aggregator, and that only its rounds are committed in it."""
    aggregators: defaultdict[int, set[SiteId]] = defaultdict(set)
    for choice in evidence.chosen:
        aggregators[choice.value.epoch].add(choice.value.aggregator)
    for epoch, site in evidence.invitations:
        aggregators[epoch].add(site)
    for epoch, sites in sorted(aggregators.items()):
        if len(sites) > 1:
            yield f"epoch {epoch} had {len(sites)} aggregators"
    known = contents(evidence)
    # Of the values that name one result, the one of the lowest epoch tells who committed it.
    falling = sorted(evidence.proposed, key=lambda value: -value.epoch)
    first = {value.contributions: value for value in falling if value.contributions is not None}
    chosen = {choice.value.contributions for choice in evidence.chosen}
    for name, value in first.items():
        if name not in chosen or name not in known:
            continue
        content = known[name]
        if (content.epoch, content.aggregator) != (value.epoch, value.aggregator):
            yield (f"round {content.round} of epoch {content.epoch} was committed in epoch {value.epoch}: not fenced")


def _one_history(evidence: JobRecording) -> Iterator[str]:
    """Check that committed values, in the order of their ballots, only move forward, one round at a time.

    A recovery is the exception: rounds whose parameters were lost with the majority are run again.
    """
    ordered = sorted(evidence.chosen, key=lambda choice: choice.ballot)
    last: JobValue | None = None
    results: dict[tuple[int, ...], tuple[Digest | None, Digest | None]] = {}
    for choice in ordered:
        value = choice.value
        if last is not None and value.recoveries > last.recoveries:
            last = None
            results.clear()
        if last is not None and (value.round, value.epoch) < (last.round, last.epoch):
            yield f"the register went back from round {last.round} to {value.round}"
        if last is not None and value.round == last.round and value.epoch < last.epoch:
            yield f"the epoch went back from {last.epoch} to {value.epoch}"
        result = (value.parameters, value.contributions)
        if value.parameters is not None:
            up = value.above
            above = () if up is None else (up.recoveries, up.round)
            known = results.setdefault((value.round, *above), result)
            if known != result:
                yield f"round {value.round} was committed twice, with different results"
        if value.round > evidence.rounds:
            yield f"round {value.round} of a job of {evidence.rounds} rounds"
        if choice.holders <= choice.committee // 2 and not evidence.is_cancelled:
            yield (
                f"round {value.round} was committed while {choice.holders} of "
                f"{choice.committee} committee disks held what it names"
            )
        last = value


def chain(evidence: JobRecording) -> tuple[dict[int, tuple[Digest, Contributions]], list[str]]:
    """The committed rounds by number, followed back from the last chosen value."""
    if not evidence.chosen:
        return {}, []
    last = max(evidence.chosen, key=lambda choice: choice.ballot).value
    rounds: dict[int, tuple[Digest, Contributions]] = {}
    name, expected = last.contributions, last.round
    found: list[str] = []
    while name is not None:
        data = evidence.blobs.get(name)
        if data is None:
            found.append(f"nobody ever had the contributions of round {expected}")
            break
        content = unpack(Contributions, data)
        if content.round != expected:
            found.append(f"round {expected} is followed back to round {content.round}")
            break
        rounds[content.round] = (name, content)
        name, expected = content.previous, expected - 1
    if not found and expected != 0:
        found.append(f"the chain of rounds ends at round {expected}, not at the start")
    return rounds, found


def _counting(evidence: JobRecording) -> Iterator[str]:
    rounds, found = chain(evidence)
    yield from found
    seen: dict[Digest, int] = {}
    whose: set[tuple[SiteId, int]] = set()
    for number, (_, content) in sorted(rounds.items()):
        sites = [entry.region or entry.site for entry in content.entries]
        if len(set(sites)) != len(sites):
            yield f"round {number} counts a site twice"
        for entry in content.entries:
            # A region's empty round leaves the parameters as they were.
            if entry.update in seen and not (evidence.is_secure and entry.update == content.base):
                yield f"an update was counted in round {seen[entry.update]} and in round {number}"
            seen[entry.update] = number
            made_for, base = entry.round or number, entry.started_from or content.base
            if entry.region:
                yield from _of_region(evidence, number, entry, made_for, base)
                continue
            origin = evidence.updates.get(entry.update)
            if origin != (entry.site, made_for, base, entry.samples):
                yield f"round {number} counts an update that is not its site's for that round"
            if not 0 <= number - made_for <= evidence.staleness_max:
                yield f"round {number} counts an update of round {made_for}"
            if (entry.site, made_for) in whose:
                yield f"two updates of one site for round {made_for} were counted"
            whose.add((entry.site, made_for))
        before = rounds.get(number - 1)
        yield from _made(evidence, number, content, None if before is None else before[1])


def _sampled(evidence: JobRecording) -> Iterator[str]:
    """Check that only sampled sites train, and that no round counts more of them than the job says."""
    if not evidence.sites_per_round:
        return
    aggregators = {value.aggregator for value in evidence.proposed}  # they send themselves nothing
    for site, number in sorted(evidence.trained - evidence.asked):
        if site not in aggregators:
            yield f"a site trained for round {number} and was not sampled"
    for number, (_, content) in sorted(chain(evidence)[0].items()):
        if (on_time := sum(not entry.round for entry in content.entries)) > evidence.sites_per_round:
            yield f"round {number} counts {on_time} sites, not {evidence.sites_per_round}"


def _each_sample_once(evidence: JobRecording) -> Iterator[str]:
    """Check by the trainers' own counts that the committed updates have no sample twice, and in the end lack none."""
    if not evidence.shards or not evidence.chosen:
        return
    rounds = chain(evidence)[0].values()
    entries = [entry for _, content in rounds for entry in content.entries]
    times = Counter(sample for entry in entries for sample in evidence.used[entry.update])
    if twice := [sample for sample, count in times.items() if count > 1]:
        yield f"{len(twice)} samples were counted twice, such as {min(twice)}"
    for epoch, shard, position in times:
        if position >= evidence.shards[shard] or epoch >= (evidence.passes or math.inf):
            yield f"sample {position} of shard {shard} in epoch {epoch} is none of the job's"
    last = max(evidence.chosen, key=lambda choice: choice.ballot).value
    due = evidence.passes * sum(evidence.shards)
    if last.state in ("exporting", "finished") and last.round < evidence.rounds and len(times) < due:
        yield f"the job has ended after {len(times)} of {due} samples"
    tokens = sum(evidence.tokens[entry.update] for entry in entries)
    if (last.totals.samples, last.totals.tokens) != (times.total(), tokens):
        yield f"the job state has {last.totals}, but the trainers count {times.total()} samples and {tokens} tokens"


def _scores(evidence: JobRecording) -> dict[int, tuple[float, float]]:
    """The mean score of each round's result and its held-out rows, as far as the next round tells it."""
    scores: dict[int, tuple[float, float]] = {}
    for number, (_, content) in sorted(chain(evidence)[0].items()):
        known = [dict(entry.metrics) for entry in content.entries if not entry.round]
        known.append(dict(content.pooled))
        told = [(metrics["score"], metrics["holdout"]) for metrics in known if "score" in metrics]
        if told and number > 1:
            total = sum(weight for _, weight in told)
            rows = max(weight for _, weight in told) if evidence.shards else total  # all hold out the same shared rows
            scores[number - 1] = sum(score * weight for score, weight in told) / total, rows
    return scores


def _contest(evidence: JobRecording, scores: Mapping[int, tuple[float, float]]) -> Iterator[tuple[int, int, bool]]:
    """Yield each round, the best one up to it, and whether it could be compared with any."""
    best = rival = 0

    def is_alike(one: int, other: int) -> bool:
        fewer, more = sorted((scores[one][1], scores[other][1]))
        return bool(evidence.sites_per_round) or more - fewer <= 0.02 * more

    for number, (score, rows) in scores.items():
        if best and is_alike(number, best):
            to_beat = [best]
        elif not best or rows > scores[best][1]:
            to_beat = []
        else:
            rival = rival if rival and is_alike(number, rival) else number
            to_beat = [best, rival]
        if all(score > scores[round_][0] for round_ in to_beat):
            best, rival = number, 0
        yield number, best, rival != number


def last_round(evidence: JobRecording) -> int:
    """The round after which the job has to stop, by the samples and scores that were committed so far."""
    if evidence.passes:
        missing = evidence.passes * sum(evidence.shards)
        for number, (_, content) in sorted(chain(evidence)[0].items()):
            missing -= sum(len(evidence.used[entry.update]) for entry in content.entries)
            if missing <= 0:
                return number
    for number, best, is_compared in _contest(evidence, _scores(evidence) if evidence.patience else {}):
        if is_compared and number - best >= evidence.patience:
            return number + 1
    return evidence.rounds


def rounds_due(evidence: JobRecording) -> int:
    """As ``last_round``.

    A job may fail earlier only if a recovery has gone back to a round for which sites have masked.
    """
    for value in (chosen.value for chosen in evidence.chosen):
        is_ended = value.state == "failed" and value.recoveries and "subtracted" in value.reason
        if is_ended and any(number > value.round for _, number in evidence.masked_for):
            return value.round
    return last_round(evidence)


def _stopped(evidence: JobRecording) -> Iterator[str]:
    """Check that a job with patience stops neither early nor late, and publishes its best round."""
    if not evidence.patience or not evidence.chosen:
        return
    value = max(evidence.chosen, key=lambda choice: choice.ballot).value
    due = last_round(evidence)
    if value.round > due or (value.state in ("exporting", "finished") and value.round != due):
        yield f"the job has made {value.round} rounds, and had to stop after {due}"
    if value.exported is not None and value.best is not None:
        made = chain(evidence)[0][value.best.round][1].parameters
        if not evidence.blobs[value.exported].endswith(made):
            yield f"the published model is not that of the best round, {value.best.round}"


def _best(evidence: JobRecording) -> Iterator[str]:
    """Check that the best round is the one with the highest mean score, unless that lacks rows."""
    last = max(evidence.chosen, key=lambda choice: choice.ballot, default=None)
    if last is None or evidence.region or last.value.recoveries:
        return  # regions have none; a recovery may lose rounds
    scores = {number: score for number, score in _scores(evidence).items() if number > last.value.cycle.after}
    yield from _metrics_of_sites(evidence)
    final = last.value.final
    if final is not None and "score" in (final_metrics := dict(final.metrics)):
        scores[final.round] = final_metrics["score"], final_metrics["holdout"]
        yield from _final(evidence, final)
    yield from _best_has_highest_score(evidence, last.value.best, scores)


def _metrics_of_sites(evidence: JobRecording) -> Iterator[str]:
    """Check that each round records the metrics that its sites have measured."""
    for number, (_, content) in chain(evidence)[0].items():
        for entry in content.entries:
            if entry.round or entry.region:
                continue
            has_none = evidence.is_secure or entry.update in evidence.unevaluated
            measured = () if has_none else metrics_of(entry.site, content.base)
            if entry.metrics != tuple((name, value) for name, value in measured if not math.isnan(value)):
                yield f"round {number} tells other metrics of a site than it found"


def _best_has_highest_score(
    evidence: JobRecording, best: Evaluation | None, scores: Mapping[int, tuple[float, float]]
) -> Iterator[str]:
    leading_scores = [scores[leader][0] for _, leader, _ in _contest(evidence, scores)]
    if best is None and not leading_scores:
        return
    if best is None or not leading_scores:
        yield "the best round is not known, or no round was evaluated"
    elif best.round not in scores:
        yield f"round {best.round} is called the best, and has no score"
    elif abs(scores[best.round][0] - leading_scores[-1]) > ROUNDING:
        yield f"round {best.round} is called the best, and another has a higher score"


def _final(evidence: JobRecording, final: Evaluation) -> Iterator[str]:
    """Check that each site's metrics of the result are reported, and that the mean was computed from them."""
    if evidence.is_secure:
        opened = (
            summed for cohort, sets in evidence.opened_for.items() if cohort.base == final.parameters for summed in sets
        )
        sums = [dict(summed_metrics(summed, final.parameters)).get("score", nan) for summed in opened]
        if final.by_site or not any(abs(summed - dict(final.metrics)["score"]) <= ROUNDING for summed in sums):
            yield "the result's metrics are not those of a secure sum"
        return
    if final.by_site is None or final.by_site not in evidence.blobs:
        yield "what each site has found of the result is nowhere"
        return
    told = unpack(SiteEvaluations, evidence.blobs[final.by_site]).sites
    found = {evaluation.site: metrics_of(evaluation.site, final.parameters) for evaluation in told}
    known = [dict(metrics) for metrics in found.values()]
    total = sum(metrics["holdout"] for metrics in known if metrics["score"] == metrics["score"])
    mean = sum(metrics["score"] * metrics["holdout"] for metrics in known if metrics["score"] == metrics["score"])
    if abs(mean / total - dict(final.metrics)["score"]) > ROUNDING:
        yield "the result's metrics are not the mean of what its sites have found"
    if any(evaluation.metrics != tuple(m for m in found[evaluation.site] if m[1] == m[1]) for evaluation in told):
        yield "the result's sites have found something else"


def _of_region(evidence: JobRecording, number: int, entry: Contribution, made_for: int, base: Digest) -> Iterator[str]:
    """Check that a region's update is the result of the rounds that it names."""
    what = f"round {number} counts of {entry.region} what"
    rounds, _ = chain(evidence.regions[entry.region])
    first, last = rounds.get(entry.after + 1), rounds.get(entry.until)
    if first is None or last is None:
        yield f"{what} it has not committed"
        return
    if last[1].parameters != entry.update or first[1].base != base:
        yield f"{what} its rounds have not made"
    if max(1, sum(contribution.samples for contribution in last[1].entries)) != entry.samples:
        yield f"{what} weighs otherwise"
    if first[1].above not in (0, made_for):
        yield f"{what} started from round {first[1].above - 1}, not {made_for - 1}"
    if not 0 <= number - made_for <= evidence.staleness_max:
        yield f"{what} was made for round {made_for}"
    whole, _ = chain(evidence)
    for other, (_, content) in whole.items():
        for counted in content.entries:
            is_other = (other, counted) != (number, entry) and counted.region == entry.region
            if is_other and counted.after < entry.until and entry.after < counted.until:
                yield f"{what} round {other} counts, too"


def _made(evidence: JobRecording, number: int, content: Contributions, before: Contributions | None) -> Iterator[str]:
    """Check that a round's result is the mean of what it counted."""
    weighed = [
        (e.update, weight_of(evidence.tokens.get(e.update, e.samples), number - (e.round or number)), e.started_from)
        for e in content.entries
    ]
    mean = mean_of(content.base, weighed, None if before is None else before.carried)
    is_empty = evidence.is_secure and not content.entries
    if evidence.evaluate_only or is_empty:
        if content.parameters != content.base:
            yield f"round {number} has no updates, and has changed the parameters"
    elif content.parameters != named(mean):
        yield f"the parameters of round {number} are not the mean of what it counts"
    if content.above:
        pass  # of the whole job, whose own checks cover it
    elif before is not None and before.parameters != content.base:
        yield f"round {number} starts from other parameters than round {number - 1} ended with"
    carries = evidence.has_outer and number < last_round(evidence)
    left = (None if before is None else before.carried) if is_empty else named(carried_of(mean))
    if content.carried != (left if carries else None):
        yield f"round {number} leaves to the next what is not its own optimizer's"


def _sites_agree(evidence: JobRecording) -> Iterator[str]:
    rounds, _ = chain(evidence)
    for site, rows in sorted(evidence.histories.items()):
        for number, row in sorted(rows.items()):
            if number not in rounds:
                yield f"site {site} has a round {number} that was never committed"
                continue
            name, content = rounds[number]
            told = json.loads(row["counted"])
            counted = {(update["site"], update["update"]) for update in told if "left_out" not in update}
            if (
                row["contributions"] != name
                or row["parameters"] != content.parameters
                or row["epoch"] != content.epoch
                or row["aggregator"] != content.aggregator
                or counted != {(e.site.hex(), e.update.hex()) for e in content.entries}
            ):
                yield f"site {site} has another round {number} than was committed"


def _beliefs(evidence: JobRecording) -> Iterator[str]:
    """Check that no site goes back, or goes on from a value that no majority of the committee has on disk."""
    chosen = {choice.value for choice in evidence.chosen}
    last: dict[int, JobValue] = {}
    for site, value in evidence.believed:
        before = last.get(site, value)
        if value.epoch < before.epoch or value.round < before.round:
            yield (
                f"site {site} went back from round {before.round} of epoch {before.epoch} to round "
                f"{value.round} of epoch {value.epoch}"
            )
        last[site] = value
        if value not in chosen:
            yield (f"site {site} went on from round {value.round} of epoch {value.epoch}, which no majority had")


def _told(evidence: JobRecording) -> Iterator[str]:
    """Check that tombstones tell how the job has ended."""
    ends = {
        (c.value.state, c.value.round, c.value.exported, c.value.exported or c.value.parameters)
        for c in evidence.chosen
    }
    for site, value in evidence.told:
        end = (value.state, value.round, value.exported, value.exported or value.parameters)
        if end not in ends:
            yield f"site {site} was told that the job has {value.state} with round {value.round}"


def _cuts(evidence: JobRecording) -> Iterator[str]:
    """Check that the majority's side of a cut accepts nothing from a proposer on the minority's side."""
    for cut in evidence.cuts:
        for choice in evidence.chosen:
            owner = SiteId(choice.ballot[1][:32])
            across = [at for site, at in choice.taken.items() if site not in cut.minority]
            if owner in cut.minority and any(cut.began_at < at < cut.ended_at for at in across):
                yield f"a minority committed round {choice.value.round}"


def _handed_over(evidence: JobRecording) -> Iterator[str]:
    for generation, holders, size in evidence.handed_over:
        if holders <= size // 2 and not evidence.is_cancelled:
            yield (
                f"committee {generation} was put in place while {holders} of {size} committee disks "
                "hold what the register names"
            )


def _dropped(evidence: JobRecording) -> Iterator[str]:
    begun = {(c.value.round + 1, c.value.parameters) for c in evidence.chosen if c.value.above}
    for drop in evidence.dropped:
        # Its region may have begun the round anew.
        others = {base for round_, base in begun if round_ == drop.round} - {drop.base}
        is_useless = others or (drop.site, drop.round) in evidence.voided
        if drop.read < drop.round and not is_useless:
            yield (
                f"site {drop.site} dropped its update for round {drop.round} when it had read "
                f"{drop.read} committed rounds"
            )
