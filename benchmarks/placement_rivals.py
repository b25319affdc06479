"""The placements with which ``bench_placement.py`` compares Atoll's, and which it describes.

A placement is an array of booleans with a row for each site and a column for each model.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from placement_scenario import HOUR_S, Scenario

from agent.logic.catalog.replica_placement import ReplicaCandidate, holders


class Outcome(NamedTuple):
    requests: int
    latency_ms: float
    downloads: int
    downloaded_bytes: int


def run_rivals(scenario: Scenario, step_s: int) -> dict[str, Outcome]:
    steps = [scenario.draw_requests(step, step_s).astype(np.int32) for step in range(scenario.end // step_s)]
    placements = {
        "fixed replicas": [choose_fixed(scenario, sum(steps))] * len(steps),
        "LRU": follow_lru(scenario, steps),
        "planner": plan_hourly(scenario, steps, HOUR_S // step_s),
    }
    return {name: measure(scenario, steps, step_s, placed) for name, placed in placements.items()}


def measure(scenario: Scenario, steps: Sequence[np.ndarray], step_s: int, placements: Iterable[np.ndarray]) -> Outcome:
    before = np.zeros(steps[0].shape, bool)
    downloads = np.zeros(scenario.shape.models, int)
    total_requests = 0
    total_s = 0.0
    for step, (requests, placed) in enumerate(zip(steps, placements, strict=True)):
        if placed is not before:
            assert (placed @ scenario.memory_bytes <= scenario.room_bytes).all()
            downloads += (placed & ~before).sum(axis=0)
            latency_s = nearest_latency_s(scenario, placed)
            before = placed
        if step * step_s >= scenario.measured_from:
            total_requests += int(requests.sum())
            total_s += float((requests * latency_s).sum())
    latency_ms = 1000 * total_s / total_requests
    return Outcome(total_requests, latency_ms, int(downloads.sum()), int(downloads @ scenario.file_bytes))


def nearest_latency_s(scenario: Scenario, placed: np.ndarray) -> np.ndarray:
    return np.array([scenario.latency_s[has_copy].min(axis=0) for has_copy in placed.T]).T


def place_first_copies(scenario: Scenario, requests: np.ndarray, tiers: Sequence[str]) -> np.ndarray:
    """Give each model one copy, as near to its requests as these tiers allow. The largest choose first."""
    placed = np.zeros(requests.shape, bool)
    free_bytes = scenario.room_bytes * [spec.tier in tiers for spec in scenario.specs]
    cost_s = scenario.latency_s @ requests
    for model in np.argsort(-scenario.memory_bytes):
        site = np.where(free_bytes >= scenario.memory_bytes[model], cost_s[:, model], np.inf).argmin()
        placed[site, model] = True
        free_bytes[site] -= scenario.memory_bytes[model]
    return placed


# --- fixed replicas ------------------------------------------------------------------------------
def choose_fixed(scenario: Scenario, requests: np.ndarray) -> np.ndarray:
    """Return the best, in hindsight, of several rules for the numbers of replicas."""
    rows = {spec.site: row for row, spec in enumerate(scenario.specs)}
    candidates = [ReplicaCandidate(spec.site, spec.tier, spec.room_bytes) for spec in scenario.specs]
    rankings = [[rows[site] for site in holders(model, len(rows), candidates)] for model in scenario.terms]
    popularity = requests.sum(axis=0) + 1.0
    density = popularity / scenario.memory_bytes
    rules = (np.ones_like(popularity), np.sqrt(popularity), popularity, np.sqrt(density), density)
    placements = [fill_with_replicas(scenario, rankings, weights) for weights in rules]
    return min(placements, key=lambda placed: (requests * nearest_latency_s(scenario, placed)).sum())


def fill_with_replicas(scenario: Scenario, rankings: list[list[int]], weights: np.ndarray) -> np.ndarray:
    """Add replicas in proportion to the weights, passing over full sites, until nothing fits anywhere."""
    placed = np.zeros((len(scenario.specs), len(rankings)), bool)
    free_bytes = scenario.room_bytes.tolist()
    memory_bytes = scenario.memory_bytes.tolist()
    remaining = [iter(ranking) for ranking in rankings]
    turns = [(0.0, model) for model in range(len(rankings))]
    while turns:
        turn, model = heapq.heappop(turns)
        site = next((site for site in remaining[model] if free_bytes[site] >= memory_bytes[model]), None)
        if site is not None:
            placed[site, model] = True
            free_bytes[site] -= memory_bytes[model]
            heapq.heappush(turns, (turn + 1 / weights[model], model))
    return placed


# --- LRU -----------------------------------------------------------------------------------------
def follow_lru(scenario: Scenario, steps: Sequence[np.ndarray]) -> Iterator[np.ndarray]:
    """After each step, each site has the most recently requested models that fit."""
    generator = np.random.default_rng(scenario.seed)
    origins = placed = place_first_copies(scenario, sum(steps), ["core"])
    cache_bytes = (scenario.room_bytes - origins @ scenario.memory_bytes).tolist()
    memory_bytes = scenario.memory_bytes.tolist()
    used_at = np.zeros(placed.shape)
    for step, requests in enumerate(steps):
        yield placed
        seen = pass_misses_up(scenario, requests, placed)
        is_used = (seen > 0) & ~origins
        # The last of n uniform times is distributed as the n-th root of one.
        used_at[is_used] = step + generator.random(is_used.sum()) ** (1 / seen[is_used])
        placed = origins.copy()
        for site, times in enumerate(used_at):
            free_bytes = cache_bytes[site]
            for model in np.argsort(-times)[: np.count_nonzero(times)].tolist():
                if memory_bytes[model] <= free_bytes:
                    placed[site, model] = True
                    free_bytes -= memory_bytes[model]
        used_at[~placed] = 0.0


def pass_misses_up(scenario: Scenario, requests: np.ndarray, placed: np.ndarray) -> np.ndarray:
    """A hub's cache sees the misses of its towers, and a core's those of the hubs nearest to it."""
    seen = requests.copy()
    cores = [row for row, spec in enumerate(scenario.specs) if spec.tier == "core"]
    core_of = {hub: cores[scenario.latency_s[hub, cores].argmin()] for hub in range(scenario.shape.hubs)}
    for child, parent in (scenario.hub_of | core_of).items():
        seen[parent] += seen[child] * ~placed[child]
    return seen


# --- planner -------------------------------------------------------------------------------------
def plan_hourly(scenario: Scenario, steps: Sequence[np.ndarray], steps_per_hour: int) -> Iterator[np.ndarray]:
    for first in range(0, len(steps), steps_per_hour):
        requests = sum(steps[first : first + steps_per_hour])
        placed = place_first_copies(scenario, requests, ["core"])
        add_greedily(scenario, requests, placed)
        # Later copies leave some earlier ones without requests, whose memory can be used again.
        drop_unused(scenario, requests, placed)
        add_greedily(scenario, requests, placed)
        yield from [placed] * steps_per_hour


def add_greedily(scenario: Scenario, requests: np.ndarray, placed: np.ndarray) -> None:
    """Add the copy that saves most latency for each byte, again and again."""
    free_bytes = scenario.room_bytes - placed @ scenario.memory_bytes
    copies_left = [terms.replicas_max for terms in scenario.terms.values()] - placed.sum(axis=0)
    latency_s = nearest_latency_s(scenario, placed)

    def savings_s(model: int, clients: np.ndarray) -> np.ndarray:
        """Return what a copy at each site would save these clients."""
        return requests[clients, model] @ np.maximum(latency_s[clients, model, None] - scenario.latency_s[clients], 0)

    gains_s = [savings_s(model, np.flatnonzero(requests[:, model])) for model in range(scenario.shape.models)]
    # Gains only fall, so a model's last gain bounds its next one.
    queue = [(-np.inf, model) for model in range(scenario.shape.models)]
    while queue:
        _, model = heapq.heappop(queue)
        memory_bytes = scenario.memory_bytes[model]
        possible_s = gains_s[model] * (free_bytes >= memory_bytes)
        site = possible_s.argmax()
        if possible_s[site] < 1e-6 or not copies_left[model]:
            continue
        priority = -possible_s[site] / memory_bytes
        if not queue or priority <= queue[0][0]:
            placed[site, model] = True
            free_bytes[site] -= memory_bytes
            copies_left[model] -= 1
            clients = np.flatnonzero((scenario.latency_s[site] < latency_s[:, model]) & (requests[:, model] > 0))
            gains_s[model] -= savings_s(model, clients)
            latency_s[clients, model] = scenario.latency_s[site, clients]
            gains_s[model] += savings_s(model, clients)
        heapq.heappush(queue, (priority, model))


def drop_unused(scenario: Scenario, requests: np.ndarray, placed: np.ndarray) -> None:
    for model in np.flatnonzero(requests.any(axis=0)):
        sites = np.flatnonzero(placed[:, model])
        clients = np.flatnonzero(requests[:, model])
        placed[:, model] = False
        placed[sites[scenario.latency_s[np.ix_(clients, sites)].argmin(axis=1)], model] = True
