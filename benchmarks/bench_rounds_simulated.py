"""Rounds of 8 to 1,000 simulated sites with updates of 1 MB: one aggregator, ranges of parameters, and regions.

Run: make bench-rounds_simulated        (or: python benchmarks/bench_rounds_simulated.py [--most N])

The state machines (``JobMachine`` of the job and of each region) and the averaging (``workers.aggregation.rules.mean``)
are real. These are simulated: the network (10 ms on average, 1 Gbit/s at each site, where blobs queue), the disks (5
ms) and the training (0.02 s on average; some sites take ten times as long). A round's time is virtual, from commit to
commit. Its cost is the CPU time that this machine needs to simulate all sites.

In large rounds, *one aggregator* has groups of sites average their updates first. The job has ``sites_min = 2``, and an
early round can end with few updates, so the shortest times are not those of all sites.
"""

import io
import time
from random import Random

import harness
import numpy as np
from report import Row, publish, row

from agent.foundation.ids import Digest
from agent.logic.federation.state import events as job_events
from agent.logic.training.update_ranges import cut, parts_of
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario
from agent.simulation.job_site_effects import PART, RANGE, SimulatedEffects
from agent.simulation.job_world import JobWorld
from agent.workers.aggregation.blockwise import blocks, make_all
from agent.workers.aggregation.parameter_files import Parameters, Stored, parse, write
from agent.workers.aggregation.rules.mean import Mean
from agent.workers.aggregation.updates import Updates

SITES = (8, 25, 50, 100, 200, 500, 1000)
REGIONS = 8
RANGES = 4
"""The number of chunks of an update of 1 MB."""
ROUNDS = 6
ELEMENTS = 250_000
GIGABIT_BYTES_PER_S = 125e6


def _update(seed: int) -> Stored:
    values = np.random.default_rng(seed).standard_normal(ELEMENTS, np.float32)
    file = io.BytesIO()
    write(Parameters("bench/8", {"w": values}), file)
    return parse(file.getvalue())


ARRAYS = [_update(n) for n in range(8)]


class RealMeans(SimulatedEffects):
    """Computes real means; each takes its measured CPU time in the simulation, too."""

    def work_takes_s(self, effect: job_events.Work) -> float:
        """Average as many updates, or ranges of them, as the round counts."""
        if not isinstance(effect, (job_events.Aggregate, job_events.AggregateRange)):
            return 0.05
        part, parts = effect.part if isinstance(effect, job_events.AggregateRange) else (0, 1)
        began = time.process_time()
        updates = Updates(ARRAYS[0])
        for number, update in enumerate(effect.updates):
            updates.include(ARRAYS[number % len(ARRAYS)], update.weight)
        chunks = cut(len(ARRAYS[0].content), parts)[part]
        make_all(Mean(updates, self._fleet.job), blocks(ARRAYS[0], chunks), 1)
        return time.process_time() - began

    def size(self, digest: Digest) -> float:
        """Bytes of a blob; a range is a fraction of an update."""
        data = self._fleet.evidence.blobs.get(digest, b"")
        parts = parts_of(self._fleet.job) if data.startswith((PART, RANGE)) else 1
        return self.blob_bytes / parts


class Calm(JobWorld):
    """No faults; sites that start at the same time cause one change of the views."""

    _views_at = -1.0

    def views_change(self) -> None:
        """Change the views at most every tenth of a second."""
        if self.network.now >= self._views_at + 0.1:
            self._views_at = self.network.now
            self.network.call_at(self.network.now + 0.05, super().views_change)


def measured(sites: int, regions: int, ranges: int) -> tuple[list[float], float]:
    """Virtual seconds of each round but the first, and CPU seconds a round of all sites together."""
    scenario = JobScenario(
        sites=sites,
        committee=5,
        rounds=ROUNDS,
        seconds=0.1,
        late=0.0,
        loss=0.0,
        duplicate=0.0,
        delay_mean_s=0.01,
        fault_every_s=1e9,
        kills=0,
        gone=0,
        train_mean_s=0.02,
        fetch_failure=0.0,
        attempt_failure=0.0,
        poison=0.0,
        work_failure=0.0,
        idle_sites=0.0,
        publish="",
        regions=regions,
        has_loners=False,
        link_bytes_per_s=GIGABIT_BYTES_PER_S,
        work_s=(0.01, 0.02),
        ranges=ranges,
    )
    began = time.process_time()
    world = Calm(Random(1), scenario, JobsUnderTest(effects=RealMeans))
    report = world.run()
    took_s = time.process_time() - began
    assert not report.violations, report.violations[:5]
    assert report.rounds == ROUNDS
    first: dict[int, float] = {}
    for choice in world.evidence.chosen:
        first.setdefault(choice.value.round, min(choice.taken.values()))
    spans = [first[number + 1] - first[number] for number in range(1, ROUNDS)]
    return spans, took_s / ROUNDS


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--most", type=int, default=max(SITES), help="sites")
    most = parser.parse_args().most
    rounds: list[Row] = []
    costs: list[Row] = []
    for sites in (number for number in SITES if number <= most):
        for regions, ranges in ((0, 1), (0, RANGES), (REGIONS, 1)):
            if regions and sites < 2 * REGIONS:
                continue
            spans, cost_s = measured(sites, regions, ranges)
            series = "one aggregator" if ranges == 1 else f"{ranges} ranges"
            series = f"{regions} regions" if regions else series
            is_goal = sites == 200 and regions == REGIONS
            told = f"{sites} sites, {series}"
            print(told, flush=True)
            rounds.append(row(told, spans, "s") | {"series": series, "x": sites})
            costs.append(row(told, cost_s, "s", 3.0 if is_goal else None))
    publish("rounds_simulated", {"virtual_time": rounds, "cost_on_this_machine": costs})
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
