"""The fleet, the models and the requests of ``bench_placement.py``, which describes them."""

import math
from dataclasses import dataclass

import harness  # noqa: F401 - finds the agent
import numpy as np

from agent.features.demand.logic.environment import ScalingSpec
from agent.simulation.placement.topology import FORWARD_S, SiteSpec

HOUR_S = 3600
DAY_S = 24 * HOUR_S
GB = 10**9
AREA_KM = (3000, 1500)
MODELS_PER_TOWER = 16
TOWER_REQUESTS_PER_S = 2.0
WAVE_AMPLITUDE = 0.8
CROWD_REQUESTS_PER_S = 5.0


@dataclass(frozen=True)
class Shape:
    """The size of a scenario."""

    cores: int
    hubs: int
    towers: int
    models: int
    warm_up_hours: int
    hours: int
    is_steady: bool = False
    """No wave and no crowd."""


class Scenario:
    """Arrays have a row for each site and a column for each model, the most popular first."""

    def __init__(self, shape: Shape, seed: int) -> None:
        self.shape = shape
        self.seed = seed
        self.measured_from = shape.warm_up_hours * HOUR_S
        self.end = self.measured_from + shape.hours * HOUR_S
        generator = np.random.default_rng(seed)
        self.specs: list[SiteSpec] = []
        self.hub_of: dict[int, int] = {}
        """The row of each tower's hub."""
        self._draw_sites(generator)
        self.terms = {f"model-{rank}": self._draw_terms(rank, generator) for rank in range(shape.models)}
        self._mean_rates = self._draw_rates(generator)
        # The area spans two hours of local time.
        local_shift_s = np.array([2 * HOUR_S * spec.position_km[0] / AREA_KM[0] for spec in self.specs])
        self._peak_at = generator.normal(15 * HOUR_S, 4 * HOUR_S, shape.models) - local_shift_s[:, None]
        self._crowd_model = generator.integers(shape.models // 2, shape.models)
        self._crowd_towers = [tower for tower, hub in self.hub_of.items() if hub < math.ceil(shape.hubs / 10)]
        self._crowd_from = self.measured_from + (shape.hours * 2 // 3) * HOUR_S

        self.room_bytes = np.array([spec.room_bytes for spec in self.specs])
        self.memory_bytes = np.array([terms.memory_bytes for terms in self.terms.values()])
        self.file_bytes = np.array([terms.file_bytes for terms in self.terms.values()])
        self.latency_s = np.array([[spec.rtt_s(other) + FORWARD_S for other in self.specs] for spec in self.specs])
        np.fill_diagonal(self.latency_s, 0.0)

    def draw_requests(self, step: int, step_s: int) -> np.ndarray:
        """Return the requests of one step, the same at every call."""
        rates = self._mean_rates
        if not self.shape.is_steady:
            middle = (step + 0.5) * step_s
            rates = rates * (1 + WAVE_AMPLITUDE * np.cos(2 * np.pi * (middle - self._peak_at) / DAY_S))
            if 0 <= middle - self._crowd_from < 2 * HOUR_S:
                rates[self._crowd_towers, self._crowd_model] += CROWD_REQUESTS_PER_S
        return np.random.default_rng([self.seed, step, step_s]).poisson(rates * step_s)

    def _draw_sites(self, generator: np.random.Generator) -> None:
        shape = self.shape
        positions = [tuple(generator.uniform((0, 0), AREA_KM).tolist()) for _ in range(shape.hubs + shape.cores)]
        for hub in range(shape.hubs):
            self.specs.append(SiteSpec(f"hub-{hub}", "regional", 16 * GB, positions[hub], 0.0005, 125e6))
        for core in range(shape.cores):
            self.specs.append(SiteSpec(f"core-{core}", "core", 64 * GB, positions[shape.hubs + core], 0.0005, 1250e6))
        for tower in range(shape.towers):
            hub = self.hub_of[len(self.specs)] = tower % shape.hubs
            room_bytes = int(generator.choice([1, 2, 4])) * GB
            uplink_rtt_s = generator.uniform(0.002, 0.008)
            self.specs.append(SiteSpec(f"tower-{tower}", "edge", room_bytes, positions[hub], uplink_rtt_s, 25e6))

    def _draw_terms(self, rank: int, generator: np.random.Generator) -> ScalingSpec:
        file_bytes = int(math.exp(generator.uniform(math.log(5e6), math.log(4 * GB))))
        replicas_max = len(self.specs)
        if rank >= self.shape.models // 10:
            replicas_max = int(generator.choice([math.ceil(0.4 * self.shape.hubs), 2 * self.shape.hubs, replicas_max]))
        return ScalingSpec(int(generator.integers(2)), replicas_max, HOUR_S, file_bytes, int(1.2 * file_bytes))

    def _draw_rates(self, generator: np.random.Generator) -> np.ndarray:
        """Popularity counts twice, for a tower's choice of models and for their rates, so each gets its root."""
        models = self.shape.models
        weights = np.sqrt(generator.lognormal(0, 1, (self.shape.hubs, models)) / np.arange(1, models + 1))
        rates = np.zeros((len(self.specs), models))
        for tower, hub in self.hub_of.items():
            used = generator.choice(models, MODELS_PER_TOWER, replace=False, p=weights[hub] / weights[hub].sum())
            rates[tower, used] = weights[hub, used] * generator.lognormal(0, 1, MODELS_PER_TOWER)
        return rates * TOWER_REQUESTS_PER_S * self.shape.towers / rates.sum()
