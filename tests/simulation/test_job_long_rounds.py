"""With the default time-out, rounds and evaluations of many minutes keep the sites that are at work."""

from dataclasses import replace

import pytest
from job_scenarios import CALM

from agent.logic.federation.state.events import Advanced
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import simulate

ROUND_S, STEPS = 600.0, 50
LONG = replace(CALM, sites=4, idle_sites=0.0, late=0.0, rounds=1, publish="", patience_s=20_000.0)


def run(slower_by, *, is_hung=False, evaluation_s=1.0):
    """Return the job's last value, and the numbers of updates that were averaged."""
    averaged = set()

    class LongRounds(SimulatedEffects):
        def train(self, site, effect):
            self.takes_s = ROUND_S * (slower_by if site.index == 3 else 1)
            for step in range(1, 2 if is_hung else STEPS):
                at = self._fleet.network.now + self.takes_s * step / STEPS
                self._fleet.later(site, at, Advanced(effect.round, step / STEPS, 1))
            super().train(site, effect)

        def _training_s(self):
            return self.takes_s

        def work(self, site, effect):
            if getattr(effect, "round", 0):
                averaged.add(len(effect.updates))
            super().work(site, effect)

        def evaluate(self, site, effect):
            takes_s = evaluation_s * (1 + site.index / 4)
            self.after(takes_s, site, lambda: SimulatedEffects.evaluate(self, site, effect))

    report = simulate(1, LONG, JobsUnderTest(effects=LongRounds))
    assert report.violations == []
    return max(report.evidence.chosen, key=lambda choice: choice.ballot).value, averaged


@pytest.mark.parametrize(
    ("slower_by", "is_hung", "counted"), [(1.5, False, 4), (3, False, 4), (3, True, 3), (9, False, 3)]
)
def test_a_slower_site_counts_while_it_makes_progress(slower_by, is_hung, counted):
    assert run(slower_by, is_hung=is_hung)[1] == {counted}


def test_a_long_evaluation_has_all_sites():
    value, _ = run(1, evaluation_s=ROUND_S)
    assert dict(value.final.metrics)["sites"] == 4
