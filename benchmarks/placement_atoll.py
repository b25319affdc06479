"""Runs Atoll's placement on a scenario of ``bench_placement.py``."""

from functools import lru_cache
from typing import NamedTuple

from placement_rivals import Outcome
from placement_scenario import HOUR_S, Scenario

from agent.features.demand.logic.events import LoadReplica
from agent.simulation.placement.gateways import Batch, Totals
from agent.simulation.placement.topology import SiteSpec
from agent.simulation.placement.world import PlacementWorld


class AtollRun(NamedTuple):
    outcome: Outcome
    totals: Totals
    calls_per_site_hour: float
    downloads_by_hour: list[int]
    copies: int
    """At the end."""


def build_world(scenario: Scenario, step_s: int) -> PlacementWorld:
    rows = {spec.name: row for row, spec in enumerate(scenario.specs)}
    models = list(scenario.terms)
    draw_requests = lru_cache(1)(scenario.draw_requests)

    def workload(spec: SiteSpec, step: int) -> list[Batch]:
        requests = draw_requests(step, step_s)[rows[spec.name]]
        return [Batch(models[model], requests.item(model)) for model in requests.nonzero()[0].tolist()]

    return PlacementWorld(scenario.specs, scenario.terms, workload, step_s, scenario.seed)


def run_atoll(scenario: Scenario, step_s: int) -> AtollRun:
    world = build_world(scenario, step_s)
    world.run_until(scenario.measured_from)
    totals = world.gateways.totals = Totals()
    world.calls = 0
    world.run_until(scenario.end)

    downloads_by_hour = [0] * (scenario.end // HOUR_S)
    downloaded_bytes = 0
    for move in world.moves:
        if isinstance(move.effect, LoadReplica):
            downloads_by_hour[int(move.at // HOUR_S)] += 1
            downloaded_bytes += scenario.terms[move.effect.model].file_bytes
    latency_ms = 1000 * (totals.network_s + totals.waited_s) / totals.requests
    return AtollRun(
        Outcome(totals.requests, latency_ms, sum(downloads_by_hour), downloaded_bytes),
        totals,
        world.calls / len(world.sites) / scenario.shape.hours,
        downloads_by_hour,
        sum(len(site.ready) for site in world.sites.values()),
    )
