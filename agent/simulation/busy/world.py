"""Runs one job whose sites are lost and come back, and measures for how much of the time they train.

A lost site falls silent, as after a power cut, which takes the others longest to notice. Any running site may be lost
at any moment, also the aggregator. Half of them come back with their disks; new sites take the place of the others.

The measurement begins after the rounds in which the job finds the speeds of its sites. A site that is down has no share
in any figure. The calls between sites take their time, but none of the links' bandwidth, and the sites neither fetch
shards nor evaluate.
"""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from math import ceil, inf
from random import Random
from statistics import median
from typing import Final, cast

from agent.foundation.ids import JobId
from agent.logic.federation.rounds.deadline import ROUND_TIMEOUT_S
from agent.logic.federation.state import events as job_events
from agent.logic.membership.settings import Settings
from agent.simulation.busy.effects import TimedEffects
from agent.simulation.busy.setting import Setting
from agent.simulation.job_checks import contents, violations
from agent.simulation.job_fleet import Fleet, JobsUnderTest
from agent.simulation.job_site import JOB, JobScenario, JobSite, SharedData
from agent.simulation.job_site_effects import SimulatedEffects

WARM_UP_ROUNDS: Final = 2
"""The first round is a short probe, and the second cannot begin early."""
SLOWDOWN_MAX: Final = 20
"""A run ends when it has taken so many times as long as its training."""
GOSSIP_S: Final = 2.0
"""The news of a start or a death reaches all sites within this time."""
STEP_S: Final = 1.0
SHARD_S, SHARDS_PER_SITE = 1000, 64


@dataclass(frozen=True, slots=True)
class Measured:
    """The figures of one run; shares are of the time in which sites are up."""

    busy: float
    """Share in which they train."""
    busy_once_caught_up: float
    """The same, without the time from a site's start until its first step."""
    counted: float
    """Share in which they make steps that a round counts: not those of a site that dies first, or is too late."""
    round_s: float
    sent_most: float
    sent_median: float
    """What the busiest and the median site send in a round, in float32 models. The busiest is that of each round."""
    lost: int
    epochs: int
    violations: list[str]


@dataclass(slots=True)
class _Life:
    began_at: float
    ended_at: float = inf


class BusyWorld(Fleet):
    """One run."""

    def __init__(self, seed: int, setting: Setting) -> None:
        self._setting = setting
        self._losses = Random(f"losses {seed}")  # noqa: S311 - the same for each version of the protocol
        effects = cast("type[SimulatedEffects]", partial(TimedEffects, setting=setting))
        super().__init__(Random(seed), _scenario_of(setting), JobsUnderTest(effects=effects))  # noqa: S311 - as above
        self._timed = cast("TimedEffects", self._effects)
        self.job = replace(self.job, round_timeout_s=max(ROUND_TIMEOUT_S, setting.round_seconds))  # as by default
        self.is_calm = True
        self.faults.delay_min_s = setting.round_trip_s / 2
        in_order = sorted(self.sites, key=lambda site: site.id not in self.job.committee)
        self._first, self._spares = in_order[: setting.sites], in_order[setting.sites :]
        self._lives: dict[tuple[int, int], _Life] = {}
        self._commits: list[tuple[float, Counter[int]]] = []
        """For each round, when it was committed, and the bytes that each site had sent until then."""

    def run(self) -> Measured:
        """Run one round more than is measured, which shows whether the last early steps are counted."""
        setting, network = self._setting, self.network
        for site in self._first:
            self.start(site)
        rounds = WARM_UP_ROUNDS + setting.rounds + 1
        while len(self._commits) < rounds:
            if network.now > SLOWDOWN_MAX * rounds * setting.round_seconds:
                raise TimeoutError(f"only {len(self._commits)} of {rounds} rounds after {network.now:.0f} s")
            network.run_until(network.now + STEP_S)
            while self.evidence.chosen and len(self._commits) < self.evidence.chosen[-1].value.round:
                self._commits.append((network.now, self._timed.transfers.sent.copy()))
                if len(self._commits) == 1:
                    self._plan_losses()
        return self._measure()

    def feed(self, site: JobSite, event: job_events.JobEvent, job: JobId = JOB) -> None:
        """Tell the real size of what was made: by that, the aggregator decides whether sites pass it on."""
        if isinstance(event, job_events.WorkDone):
            event = replace(event, bytes=round(self._timed.size(event.digest)))
        super().feed(site, event, job)

    # --- losses ----------------------------------------------------------------------------------
    def _plan_losses(self) -> None:
        setting, now = self._setting, self.network.now
        for _ in range(int(setting.lost_share * setting.sites + self._losses.random())):
            self.network.call_at(now + self._losses.uniform(0.0, setting.round_seconds), self._lose_any)
        self.network.call_at(now + setting.round_seconds, self._plan_losses)

    def _lose_any(self) -> None:
        self.lose(self._losses.choice([site for site in self.sites if site.is_up]))

    def lose(self, site: JobSite) -> None:
        """Cut the site's power. Later it comes back, or a new site does."""
        self.crash(site)
        self._lives[site.index, site.boot_epoch].ended_at = self.network.now
        self._spread(site, _time_to_notice_s(self._setting.sites))
        is_replaced = self._losses.choice((True, False)) and self._spares
        successor = self._spares.pop() if is_replaced else site
        self.network.call_at(self.network.now + self._losses.uniform(*self._setting.away_s), self.start, successor)

    def start(self, site: JobSite) -> None:
        """Start the site; it and the others soon see each other."""
        super().start(site)
        now = self.network.now
        self._lives[site.index, site.boot_epoch] = _Life(now)
        self.network.call_at(now + self.rng.uniform(0.0, GOSSIP_S), self._see_truth, site, site.boot_epoch)
        if now:
            self._spread(site, 0.0)

    def views_change(self) -> None:
        """Do nothing: the news of each site spreads by itself."""

    def _spread(self, changed: JobSite, after_s: float) -> None:
        def hear(site: JobSite) -> None:
            seen = site.view | {changed.index} if changed.is_up else site.view - {changed.index}
            self.see(site, site.boot_epoch, seen)

        for site in self.sites:
            if site is not changed:
                self.network.call_at(self.network.now + after_s + self.rng.uniform(0.0, GOSSIP_S), hear, site)

    def _ask(self, site: JobSite, effect: job_events.Ask) -> None:
        if self.sites[self.index[effect.site]].is_up:
            super()._ask(site, effect)
        else:  # nothing refuses the connection
            self.later(site, self.network.now + effect.timeout_s, job_events.Replied(effect.call, None))

    # --- figures ---------------------------------------------------------------------------------
    def _measure(self) -> Measured:
        commits = self._commits[WARM_UP_ROUNDS - 1 : -1]
        began_at, ended_at = commits[0][0], commits[-1][0]

        def measured_s(start: float, end: float) -> float:
            return max(0.0, min(end, ended_at) - max(start, began_at))

        counted = {
            (self.index[entry.site], content.round)
            for content in contents(self.evidence).values()
            for entry in content.entries
        }
        stretches = self._timed.trainers.stretches
        last_boot = {(stretch.site, stretch.round): stretch.boot_epoch for stretch in stretches}
        first_step_at: dict[tuple[int, int], float] = {}
        busy_s = counted_s = 0.0
        for stretch in stretches:
            process, update = (stretch.site, stretch.boot_epoch), (stretch.site, stretch.round)
            first_step_at.setdefault(process, stretch.began_at)
            seconds = measured_s(stretch.began_at, min(stretch.ended_at, self._lives[process].ended_at))
            busy_s += seconds
            counted_s += seconds if update in counted and last_boot[update] == stretch.boot_epoch else 0.0
        up_s = sum(measured_s(life.began_at, life.ended_at) for life in self._lives.values())
        ready_s = sum(measured_s(at, self._lives[process].ended_at) for process, at in first_step_at.items())
        model_bytes = self._setting.model_bytes
        sent = [list((after - before).values()) for (_, before), (_, after) in pairwise(commits)]
        return Measured(
            busy=busy_s / up_s,
            busy_once_caught_up=busy_s / ready_s,
            counted=counted_s / up_s,
            round_s=(ended_at - began_at) / len(sent),
            sent_most=sum(map(max, sent)) / len(sent) / model_bytes,
            sent_median=sum(median(of_sites) for of_sites in sent) / len(sent) / model_bytes,
            lost=sum(began_at <= life.ended_at < ended_at for life in self._lives.values()),
            epochs=self.evidence.chosen[-1].value.epoch,
            violations=violations(self.evidence),
        )


def _time_to_notice_s(sites: int) -> float:
    """Return how long membership takes to declare a silent site dead, with its most patient settings for fast links."""
    settings = Settings.wan()
    probe_s = settings.probe_interval_s + settings.probe_timeout_s + settings.indirect_timeout_s
    return probe_s + settings.suspicion_floor_s(sites)


def _scenario_of(setting: Setting) -> JobScenario:
    rounds = WARM_UP_ROUNDS + setting.rounds + 2  # the last round of a job is not followed by early steps
    spares = ceil(setting.lost_share * setting.sites * rounds)
    shards = (SHARD_S,) * (SHARDS_PER_SITE * setting.sites)
    return JobScenario(
        sites=setting.sites + spares,
        committee=5,
        rounds=rounds,
        loss=0.0,
        duplicate=0.0,
        delay_mean_s=0.001,
        idle_sites=0.0,
        publish="",
        outer="momentum",
        ranges=setting.ranges,
        update_bits=setting.bits,
        result_bits=setting.bits,
        overlap=setting.overlap,
        shared=SharedData(shards, round_seconds=setting.round_seconds, batch=1, speeds=(1 / STEP_S,), fetch_s=0.0),
    )
