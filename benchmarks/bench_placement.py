"""How near to their requests 500 sites bring 200 models, beside fixed replicas, LRU and a planner (simulated).

Run: make bench-placement

Every site runs the real placement machine. Calls, gossip (2 s), downloads and loads are modelled, and nothing fails. A
request goes to the nearest ready copy, and waits if there is none. Its latency is that wait, the round trip, and 2 ms
if it is forwarded. The model's own time and queues are left out. A copy that is given up loses its files.
The spare files that two real sites keep of each model are left out too; they would add up to 400 downloads.

**Fleet.** 4 cores with 64 GB and 20 hubs with 16 GB lie in 3,000 by 1,500 km, at 15 ms of round trip for 1,000 km. 476
towers with 1, 2 or 4 GB are 2 to 8 ms behind their hubs, and download 25 MB/s. Models have 5 MB to 4 GB, evenly on a
logarithmic scale. About half have a ``replicas_min`` of 1, the others 0. The most popular tenth may be at every site;
the others have a ``replicas_max`` of 8, 40 or 500.

**Requests.** Each tower uses 16 models, and gets 2 Poisson requests a second on average. Popularity roughly follows
Zipf's law, and differs by region and tower. Each model has a daily wave of ±80 % with its own peak hour. On the second
day, each tower of two regions asks for an unpopular model 5 times a second for two hours. Two days are measured, after
three hours in which the empty fleet fills. Downloads include those hours.

**Rivals** get the same memory and the same requests. Their downloads take no time, and no request waits.

| rival | what it does | bounds beside memory |
|---|---|---|
| fixed replicas | Atoll's hashing for ``replicas``, passing over full sites until nothing fits | one copy at least |
| LRU | towers cache their requests, and hubs and cores the misses below them | a permanent copy at a core |
| planner | knows the next hour's requests, and adds copies by latency saved per byte | one copy to ``replicas_max`` |

The fixed numbers of replicas follow the best, in hindsight, of five rules of popularity and size. Fixed replicas and
LRU ignore ``replicas_max``, so LRU can beat the planner. LRU changes its contents once in a step; at every miss, it
would download far more. The planner is greedy, not optimal, and does not try to spare downloads. Its *gain* is the
latency that it saves against fixed replicas.

**The step is coarse:** a site gets its requests and counts once in 15 minutes, where a real one counts every second.
That delays its reactions, but hides the noise of short counts. A fleet of 10 sites and 40 models therefore also runs
in steps of 2 s, with requests drawn from the same rates: for three hours after two of filling, with the wave and a
crowd in the last hour, and for six hours of steady demand. A *move* is a copy that a site takes.

The machine was tuned on seed 1, with 16, 100 and 500 sites and at most 18 hours. The tables give the median and the
range of the seeds 101 to 103.
"""

import statistics

import harness  # noqa: F401 - finds the agent
from headlines import Row
from placement_atoll import AtollRun, run_atoll
from placement_rivals import Outcome, run_rivals
from placement_scenario import GB, Scenario, Shape
from report import publish, row

SEEDS = (101, 102, 103)
COARSE_STEP_S = 900
FINE_STEP_S = 2
LARGE = Shape(cores=4, hubs=20, towers=476, models=200, warm_up_hours=3, hours=48)
SMALL = Shape(cores=1, hubs=2, towers=7, models=40, warm_up_hours=2, hours=3)
STEADY = Shape(cores=1, hubs=2, towers=7, models=40, warm_up_hours=3, hours=3, is_steady=True)
CALLS = "calls to other sites, for each site and hour"


def compare_with_rivals() -> list[Row]:
    runs: list[AtollRun] = []
    rivals: dict[str, list[Outcome]] = {}
    gain_percents = []
    download_percents = []
    byte_percents = []
    for seed in SEEDS:
        scenario = Scenario(LARGE, seed)
        theirs = run_rivals(scenario, COARSE_STEP_S)
        runs.append(run_atoll(scenario, COARSE_STEP_S))
        ours = runs[-1].outcome
        print(f"seed {seed}: {ours}, {theirs}", flush=True)
        for name, outcome in theirs.items():
            assert outcome.requests == ours.requests
            rivals.setdefault(name, []).append(outcome)
        fixed_ms = theirs["fixed replicas"].latency_ms
        gain_percents.append(100 * (fixed_ms - ours.latency_ms) / (fixed_ms - theirs["planner"].latency_ms))
        download_percents.append(100 * ours.downloads / theirs["LRU"].downloads)
        byte_percents.append(100 * ours.downloaded_bytes / theirs["LRU"].downloaded_bytes)

    def compared(name, unit, read) -> Row:
        others = {rival: [read(outcome) for outcome in outcomes] for rival, outcomes in rivals.items()}
        return row(name, [read(run.outcome) for run in runs], unit, others=others)

    return [
        compared("mean latency", "ms", lambda outcome: outcome.latency_ms),
        row("share of the planner's gain", gain_percents, "%", 80, is_least=True),
        compared("downloads", "", lambda outcome: outcome.downloads),
        compared("downloaded", "GB", lambda outcome: outcome.downloaded_bytes / GB),
        row("downloads, as a share of LRU's", download_percents, "%", 50),
        row("downloaded bytes, as a share of LRU's", byte_percents, "%", 50),
        row("requests", [run.totals.requests for run in runs]),
        row("requests that found no copy within 5 minutes", [run.totals.failed for run in runs], goal=0),
        row(CALLS, [run.calls_per_site_hour for run in runs]),
    ]


def compare_steps() -> list[Row]:
    fine = [run_atoll(Scenario(SMALL, seed), FINE_STEP_S) for seed in SEEDS]
    coarse = [run_atoll(Scenario(SMALL, seed), COARSE_STEP_S) for seed in SEEDS]

    def compared(name, unit, read) -> Row:
        return row(name, list(map(read, fine)), unit, others={"steps of 15 minutes": list(map(read, coarse))})

    return [
        compared("mean latency", "ms", lambda run: run.outcome.latency_ms),
        compared("downloads", "", lambda run: run.outcome.downloads),
        compared("downloaded", "GB", lambda run: run.outcome.downloaded_bytes / GB),
        compared(CALLS, "", lambda run: run.calls_per_site_hour),
    ]


def measure_steady_demand() -> list[Row]:
    runs = [run_atoll(Scenario(STEADY, seed), FINE_STEP_S) for seed in SEEDS]
    moves = [run.downloads_by_hour for run in runs]
    return [
        row("moves in the first hour", [hours[0] for hours in moves]),
        row("moves an hour, in hours 2 and 3", [statistics.mean(hours[1:3]) for hours in moves]),
        row("moves an hour, in hours 4 to 6", [statistics.mean(hours[3:]) for hours in moves], goal=0),
        row("copies at the end", [run.copies for run in runs]),
        row(CALLS, [run.calls_per_site_hour for run in runs]),
    ]


def main() -> None:
    """Measure and publish."""
    publish("placement", {"500 sites for two days": compare_with_rivals()})
    publish("placement", {"10 sites in steps of 2 s": compare_steps()})
    publish("placement", {"10 sites under steady demand, in steps of 2 s": measure_steady_demand()})


if __name__ == "__main__":
    main()
