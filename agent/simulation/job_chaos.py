"""Whole jobs, each seed with its own faults: the number of sites, the quality of the network, what is lost.

``job_world`` runs one job and checks it. This module chooses its scenario, so that many seeds cover far more
than a list of scenarios would. A seed gives the same run on every machine.
"""

import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random

from agent.logic.federation.state.job_register_transitions import EPOCH_JUMP
from agent.simulation.job_site import JobScenario, SharedData
from agent.simulation.job_world import simulate
from agent.wire.catalog_documents import ROUNDS_MAX


@dataclass(frozen=True, slots=True)
class JobSeedResult:
    """The result of one seed."""

    seed: int
    broken: tuple[str, ...]
    """Rules that were broken; empty if none."""
    trace: str
    epochs: int
    rounds: int
    generation: int
    """Generation of the committee: two for each member that was replaced."""
    is_cancelled: bool
    regions: int
    counted: int
    """Updates in committed rounds."""
    settled_s: float
    """Virtual seconds from the last fault until every site had the whole history."""


def scenario_of(seed: int) -> JobScenario:
    """The faults of ``seed``."""
    rng = Random(f"job scenario {seed}")  # noqa: S311 - reproducible on purpose
    committee = rng.choice((1, 3, 3, 3, 5, 5))
    sites = rng.randint(max(committee, 4), 14)
    may_lose = committee > 1 and sites > committee
    kind = rng.random()
    turnover = rng.randint(1, 4) if may_lose and kind < 0.3 else 0  # noqa: PLR2004 - a share
    gone = rng.randint(0, min(committee // 2, sites - 4)) if may_lose and not turnover else 0
    scenario = JobScenario(
        sites=sites,
        committee=committee,
        rounds=rng.randint(2, 6),
        seconds=rng.uniform(20.0, 70.0),
        loss=rng.choice((0.0, 0.03, 0.1)),
        duplicate=rng.choice((0.0, 0.03, 0.1)),
        delay_mean_s=rng.choice((0.005, 0.02, 0.1)),
        commit_mean_s=rng.choice((0.002, 0.005, 0.1)),
        fault_every_s=rng.uniform(1.0, 6.0),
        kills=rng.randint(0, 8),
        gone=gone,
        turnover=turnover,
        train_mean_s=rng.choice((0.5, 2.0, 5.0)),
        fetch_failure=rng.choice((0.0, 0.1, 0.3)),
        poison=0.03 if sites > 5 else 0.0,  # noqa: PLR2004 - enough are left for a round
        idle_sites=rng.choice((0.0, 0.15, 0.4)),
        publish=rng.choice(("model", "")),
        cancel=rng.random() < 0.05,  # noqa: PLR2004 - a share
        sites_min=rng.choice((1, 2, 2)),
        staleness_max=rng.choice((0, 0, 1, 3)),
        outer=rng.choice(("none", "none", "momentum")),
        ranges=rng.choice((1, 1, 2, 4)),
    )
    may_recover = committee > 1 and not turnover and not gone and not scenario.cancel
    if may_recover and sites >= 2 * committee and rng.random() < 0.2:  # noqa: PLR2004 - a share
        scenario = replace(scenario, recover=True)
    if turnover or gone or rng.random() < 0.5:  # noqa: PLR2004 - a share
        is_corrected = not scenario.staleness_max and rng.random() < 0.3  # noqa: PLR2004 - a share
        if not is_corrected and rng.random() < 0.5:  # noqa: PLR2004 - a share
            return replace(scenario, sites_per_round=rng.randint(2, 5))
        return replace(scenario, correction="scaffold" if is_corrected else "none")
    return replace(scenario, sites=max(sites, 8), regions=rng.randint(1, 3), local_rounds_max=rng.choice((0, 2)))


def shared_scenario_of(seed: int) -> JobScenario:
    """The faults of ``seed``, for a job with a shared dataset."""
    rng, scenario = Random(f"shared data {seed}"), scenario_of(seed)  # noqa: S311 - reproducible on purpose
    count, samples = rng.choice((1, 2, 5, 40)), rng.choice((10, 500, 2000))
    is_timed = rng.random() < 0.5  # noqa: PLR2004 - a share
    data = SharedData(
        shards=(*(rng.randint(1, 1 + 2 * samples // count) for _ in range(count)), 0),
        passes=rng.choice((0, 1, 3)),
        round_steps=0 if is_timed else rng.choice((5, 20)),
        round_seconds=rng.choice((1.0, 4.0)) if is_timed else 0.0,
        fetch_s=rng.choice((0.01, 0.3)),
        takes_all=rng.random() < 0.2,  # noqa: PLR2004 - a share
    )
    rounds = ROUNDS_MAX if data.passes else scenario.rounds
    scenario = replace(scenario, regions=0, local_rounds_max=0, correction="none", patience_s=1500.0)
    return replace(scenario, shared=data, rounds=rounds)


def with_small_exchange(seed: int, scenario: JobScenario) -> JobScenario:
    """Add ``result_bits``, ``overlap`` or both to the scenario of ``seed``, and remove what does not go with them."""
    rng = Random(f"small exchange {seed}")  # noqa: S311 - reproducible on purpose
    has_small_results = rng.random() < 0.85  # noqa: PLR2004 - a share
    is_long = rng.random() < 0.3 and scenario.rounds < ROUNDS_MAX  # noqa: PLR2004 - a share
    return replace(
        scenario,
        update_bits=rng.choice((32, 4)),
        result_bits=4 if has_small_results else 32,
        overlap=rng.choice((0.0, 0.2)) if has_small_results else 0.2,
        ranges=rng.choice((1, 3, 16)),
        outer=rng.choice(("none", "momentum")),
        rounds=rng.randint(10, 22) if is_long else scenario.rounds,  # so that sites need snapshots
        seconds=scenario.seconds * (3 if is_long else 1),
        patience_s=1500.0,
        sites_per_round=0,
        correction="none",
    )


def live(seed: int, *, is_shared: bool = False, is_small: bool = False) -> JobSeedResult:
    """Run one seed to its end and check it."""
    scenario = shared_scenario_of(seed) if is_shared else scenario_of(seed)
    if is_small:
        scenario = with_small_exchange(seed, scenario)
    report = simulate(seed, scenario)
    rosters = [choice.value.roster for choice in report.evidence.chosen]
    counted = max((len(rows) for rows in report.evidence.histories.values()), default=0)
    return JobSeedResult(
        seed,
        tuple(report.violations),
        report.trace,
        report.epochs,
        report.rounds,
        max((roster.generation for roster in rosters if roster is not None), default=0),
        scenario.cancel,
        scenario.regions,
        counted,
        0.0 if report.finished_at is None else report.finished_at - scenario.seconds,
    )


def live_all(seeds: Iterable[int]) -> list[JobSeedResult]:
    """Run several seeds, in a process of a pool."""
    return [live(seed) for seed in seeds]


def totals_of(endings: Iterable[JobSeedResult]) -> Counter[str]:
    """Totals over all seeds."""
    totals: Counter[str] = Counter()
    for ending in endings:
        totals["jobs"] += 1
        totals["broken"] += bool(ending.broken)
        totals["cancelled"] += ending.is_cancelled
        totals["regions"] += ending.regions
        totals["rounds"] += ending.rounds
        totals["epochs"] += ending.epochs % EPOCH_JUMP  # beside those that a recovery leaves out
        totals["members replaced"] += ending.generation % EPOCH_JUMP // 2
    return totals


def add_arguments(parser: ArgumentParser) -> None:
    """Declare what ``run`` reads."""
    parser.add_argument("--seed", type=int, default=1, help="first seed")
    parser.add_argument("--runs", type=int, default=10, help="how many seeds, from the first on")
    parser.add_argument("--shared", action="store_true", help="let the jobs train on a shared dataset")
    parser.add_argument("--small", action="store_true", help="let the jobs use result_bits, overlap or both")


def run(args: Namespace) -> int:
    """``python -m agent.simulation chaos``: 0 if every seed's job kept every rule and ended."""
    endings = []
    for seed in range(args.seed, args.seed + args.runs):
        ending = live(seed, is_shared=args.shared, is_small=args.small)
        endings.append(ending)
        sys.stdout.write(
            f"seed {seed}: {'WRONG' if ending.broken else 'ok'} rounds={ending.rounds} "
            f"epochs={ending.epochs} replaced={ending.generation // 2} trace={ending.trace[:12]}\n"
        )
        for rule in ending.broken[:10]:
            sys.stdout.write(f"  {rule}\n")
    bad = totals_of(endings)["broken"]
    sys.stdout.write(f"{args.runs - bad} of {args.runs} seeds are good\n")
    return 1 if bad else 0
