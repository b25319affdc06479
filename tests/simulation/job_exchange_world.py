"""A simulated job with ``result_bits`` or ``overlap``, in which a test acts at a chosen round and sees all traffic."""

from collections import Counter
from dataclasses import replace
from random import Random

import job_scenarios

from agent.logic.federation.state import events
from agent.simulation.job_checks import chain
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JOB
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import JobWorld

SMALL = replace(
    job_scenarios.CALM,
    sites=6,
    rounds=6,
    seconds=0.1,
    patience_s=2000.0,
    late=0.0,
    idle_sites=0.0,
    outer="momentum",
    update_bits=4,
    result_bits=4,
    ranges=3,
)
FULL = (b"mean\0", b"carried\0")
"""What the parameters and the outer optimizer's state of a round begin with."""


class SteadyEffects(SimulatedEffects):
    """No site is so slow that a round goes on without it."""

    def _training_s(self):
        return self._fleet.rng.uniform(3.0, 4.0)


class ExchangeWorld(JobWorld):
    """``at_round`` has what happens when the first site begins to train for a round."""

    def __init__(self, seed, scenario, effects=SteadyEffects):
        super().__init__(Random(seed), scenario, JobsUnderTest(effects=effects))
        self.at_round = {}
        self.attempts = []
        """The site and the effect of each ``Train``."""
        self.absent = set()
        """Sites that do not start."""

    def start(self, site):
        if site.index not in self.absent:
            super().start(site)

    def _perform(self, site, effect):
        if isinstance(effect, events.Train):
            self.attempts.append((site.index, effect))
        super()._perform(site, effect)
        if isinstance(effect, events.Train) and (action := self.at_round.pop(effect.round, None)):
            action()

    def leave(self, site):
        self.absent.add(site.index)
        self.crash(site)

    def come_back(self, site):
        self.absent.discard(site.index)
        self.start(site)

    def aggregator(self):
        return next(site for site in self.sites if site.machine is not None and site.machine.aggregation)

    def outsider(self):
        """A site that is not in the committee, and does not aggregate."""
        others = (site for site in self.sites if site.id not in self.committees[JOB])
        return next(site for site in others if site.machine is None or not site.machine.aggregation)

    def checked_rounds(self):
        """Run the job, and return the records of its rounds."""
        assert self.run().violations == []
        return [content for _, (_, content) in sorted(chain(self.evidence)[0].items())]

    def names_of_fetched(self, site, rounds):
        """The parameters, states and results that the site has fetched, such as ``("state", 8)``, in that order."""
        names = {rounds[0].base: ("parameters", 0)}
        for content in rounds:
            names[content.parameters] = ("parameters", content.round)
            names[content.result.state] = ("state", content.round)
            names |= {part.digest: ("result", content.round) for part in content.result.ranges}
        fetched = (sent.digest for sent in self.evidence.transfers if sent.target == site.index)
        return [names[digest] for digest in fetched if digest in names]

    def transfers(self, *kinds):
        return [sent for sent in self.evidence.transfers if self.evidence.blobs[sent.digest].startswith(kinds)]

    def full_fetches(self):
        """How often each site has fetched a round's parameters or state."""
        return Counter(transfer.target for transfer in self.transfers(*FULL))
