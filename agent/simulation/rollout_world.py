"""Simulates rollouts at twenty sites with restarts, lost messages and partitions.

Each site runs the real ``SiteRollout`` of ``catalog/rollout.py``. Around it, as the daemon and membership have it:
records spread by gossip, newest wins; a site that is not heard of is a suspect, then away; what a part
decides is told at once and durable a little later; a crash loses what was not durable, and the gateway's counters.
What the version is like (``RolloutScenario.version``) and what happens to sites and network follows from the seed.
"""

import math
from argparse import ArgumentParser, Namespace
from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import sha256
from random import Random
from typing import Literal

from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import (
    GONE_BACK,
    GONE_ON,
    LocalVersion,
    RolloutPeer,
    RolloutState,
    SiteRollout,
    restored,
    waves,
)
from agent.logic.catalog.rollout_checks import BOUNDS_S, RequestCounts
from agent.simulation.network import Faults, Network
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import Condition, RolloutProgress, Stage

ID, VERSION = b"rollout8", "m:2"
TICK_S = 0.5
"""Interval at which a site updates its state and gossips."""
SUSPECT_AFTER_S, AWAY_AFTER_S = 3.0, 6.0
LOAD_S, COMMIT_S = 0.7, 0.01
REQUESTS_A_TICK = 15
FANOUT = 3
SETTLED_S = 30.0
"""When no site has changed for so long, none will: three times as long as one observes a version."""

Version = Literal["good", "refused", "failing", "slow", "odd"]
"""``odd``: fails only at one site of the second wave."""


@dataclass(frozen=True, slots=True)
class RolloutScenario:
    """Size, duration and faults of a run."""

    version: Version = "good"
    sites: int = 20
    terms: Rollout = Rollout("1", 1, (5.0, 40.0), observe_s=10.0, p99_ms_max=50.0)  # noqa: RUF009 - immutable
    trouble_s: float = 60.0
    """Virtual time with faults; afterwards there are none."""
    patience_s: float = 120.0
    """Time after the faults in which all sites must finish."""
    loss: float = 0.2
    duplicate: float = 0.1
    crash_every_s: float = 6.0
    """Mean time between crashes of any site; 0: none."""
    cut_every_s: float = 15.0
    slow: tuple[int, ...] = ()
    """Places in the order of the sites that are alive, but load the version only at ``slow_until_s``."""
    slow_until_s: float = math.inf
    with_requests: tuple[int, ...] | None = None
    """Places of the only sites that get requests; None: all."""
    with_holdout: tuple[int, ...] = ()
    """Places of the sites that can measure accuracy."""

    @property
    def is_measurable(self) -> bool:
        """Whether some site can measure each condition."""
        return self.with_requests != () and bool(self.with_holdout or not self.terms.accuracy_min)


def calm(version: Version) -> RolloutScenario:
    """Settings without faults."""
    return RolloutScenario(version, trouble_s=0.0, loss=0.0, duplicate=0.0, crash_every_s=0.0, cut_every_s=0.0)


@dataclass(slots=True)
class Rumor:
    """What a site knows about another: its sequence, its report, and when that arrived."""

    sequence: int
    trial: RolloutProgress | None
    heard_at: float


@dataclass(slots=True)
class RolloutSite:
    """One site, with state that survives a crash (``disk``) and state that does not."""

    id: SiteId
    part: SiteRollout
    disk: RolloutState = RolloutState()  # noqa: RUF009 - immutable
    is_up: bool = True
    boots: int = 0
    sequence: int = 0
    known: dict[SiteId, Rumor] = field(default_factory=dict)
    loading_since: float | None = None
    counts: RequestCounts = RequestCounts()  # noqa: RUF009 - immutable
    former: RequestCounts = RequestCounts()  # noqa: RUF009 - immutable
    served_s: float = 0.0
    """For how long it has really answered with the new version."""


class RolloutWorld:
    """The sites, their network and the observations."""

    def __init__(self, seed: int, scenario: RolloutScenario, part: type[SiteRollout] = SiteRollout) -> None:
        """``part``: the tested machine, or a mutant."""
        self.scenario, self._part, self.rng = scenario, part, Random(seed)  # noqa: S311 - reproducible
        faults = Faults(loss=scenario.loss, duplicate=scenario.duplicate)
        self.network: Network[SiteId] = Network(self.rng, self._deliver, faults)
        ids = [SiteId(sha256(bytes([n])).digest()) for n in range(scenario.sites)]
        self.waves = waves(scenario.terms, VERSION, ids)
        self.wave_of = {s: number for number, wave in enumerate(self.waves) for s in wave}
        self.odd = self.waves[1][0] if len(self.waves) > 1 else None
        order = [site_id for wave in self.waves for site_id in wave]
        self.slow = {order[place] for place in scenario.slow}
        self.busy = set(order) if scenario.with_requests is None else {order[place] for place in scenario.with_requests}
        self.measuring = {order[place] for place in scenario.with_holdout}
        self.sites = {site_id: RolloutSite(site_id, part(site_id, ID, VERSION)) for site_id in ids}
        for site in self.sites.values():
            site.known = {site_id: Rumor(0, None, 0.0) for site_id in ids if site_id != site.id}
        self.broken: list[str] = []
        """Broken rules, as text."""
        self.began_at: dict[SiteId, float] = {}
        self.exposed: set[SiteId] = set()
        """Sites that answered with the new version."""
        self.passed: set[SiteId] = set()
        self._back: set[SiteId] = set()
        """Sites that went back and have stored that."""
        self.failed_at: float | None = None
        self._changed_at = 0.0
        """Time of the last change of any site."""
        self.back_at = 0.0
        """Time of the last site that went back or stopped serving the new version."""

    # --- running ---------------------------------------------------------------------------------
    def run(self) -> "RolloutWorld":
        """Run with faults, then without, then check the rules."""
        network, scenario, rng = self.network, self.scenario, self.rng
        for site_id in self.sites:
            network.call_at(rng.random() * TICK_S, self._tick, site_id, 0)
        if scenario.crash_every_s:
            network.call_at(rng.expovariate(1 / scenario.crash_every_s), self._crash)
        if scenario.cut_every_s:
            network.call_at(rng.expovariate(1 / scenario.cut_every_s), self._cut)
        network.run_until(scenario.trouble_s)
        network.heal()
        network.faults = Faults()
        for site in self.sites.values():
            if not site.is_up:
                self._start(site.id)
        self._changed_at = network.now
        until = scenario.trouble_s + scenario.patience_s
        settled_s = SETTLED_S + (scenario.terms.patience_s if self.slow else 0.0)
        if scenario.slow_until_s < until:
            settled_s = max(settled_s, scenario.slow_until_s)
        while network.now < min(until, self._changed_at + settled_s):
            network.run_until(network.now + 1.0)
        self._judge()
        return self

    def stages(self) -> dict[SiteId, Stage]:
        """Return the stage of each site."""
        return {site_id: site.part.state.stage for site_id, site in self.sites.items()}

    def _tick(self, one: SiteId, boot: int) -> None:
        site, now = self.sites[one], self.network.now
        if not site.is_up or site.boots != boot:
            return
        self._serve(site)
        before = site.part.state
        stored = site.part.to_store
        while site.part.step(self.scenario.terms, self._peers(site), self._here(site), now):
            self._moved(site, before)
            before = site.part.state
        if site.part.to_store != stored:
            self._store(site)
        site.sequence += 1
        trial = None if before.stage is Stage.WAITING and not site.part.trial.is_volunteer else site.part.trial
        news = {other: (rumor.sequence, rumor.trial) for other, rumor in site.known.items()}
        news[one] = (site.sequence, trial)
        for other in self.rng.sample(sorted(site.known), min(FANOUT, len(site.known))):
            self.network.post(one, other, news)
        self.network.call_at(now + TICK_S, self._tick, one, boot)

    def _deliver(self, _: SiteId, target: SiteId, payload: object) -> None:
        site = self.sites[target]
        assert isinstance(payload, dict)
        if not site.is_up:
            return
        for other, (sequence, trial) in payload.items():
            known = site.known.get(other)
            if known is not None and sequence > known.sequence:
                site.known[other] = Rumor(sequence, trial, self.network.now)

    def _moved(self, site: RolloutSite, before: RolloutState) -> None:
        state, now = site.part.state, self.network.now
        self._changed_at = now
        self._check(site, before)
        if state.stage in GONE_BACK:
            self.back_at = now
            if self.failed_at is None:
                self.failed_at = now
        if state.stage in GONE_ON:
            self.passed.add(site.id)
        if state.stage is Stage.TRYING:
            self.began_at.setdefault(site.id, now)
        self._store(site)

    def _store(self, site: RolloutSite) -> None:
        state = replace(site.part.state, observation=site.part.to_store)
        boot = site.boots

        def commit() -> None:
            if site.is_up and site.boots == boot:
                site.disk = state
                if state.stage in GONE_BACK:
                    self._back.add(site.id)

        self.network.call_at(self.network.now + COMMIT_S, commit)

    def _serve(self, site: RolloutSite) -> None:
        """Load the wanted versions, and answer with them once they are ready."""
        if not site.part.serves_new:
            site.loading_since = None
            if site.id in self.busy:
                site.former = site.former.plus(RequestCounts(REQUESTS_A_TICK, 0, (REQUESTS_A_TICK,)))
            return
        if site.loading_since is None:
            site.loading_since = self.network.now
        if self._here(site).state != "ready":
            return
        self.exposed.add(site.id)
        if self.scenario.terms.accuracy_min and not self.exposed & self.measuring and not site.served_s:
            self.broken.append(f"site {site.id.hex()[:4]} answers before any site has measured the accuracy")
        site.served_s += TICK_S
        if site.id not in self.busy:
            return
        times = [0] * (len(BOUNDS_S) + 1)
        version, errors = self._version_at(site), 0
        times[-1 if version == "slow" else 5] = REQUESTS_A_TICK
        if version == "failing":
            errors = sum(self.rng.random() < 0.3 for _ in range(REQUESTS_A_TICK))  # noqa: PLR2004 - a third
        site.counts = site.counts.plus(RequestCounts(REQUESTS_A_TICK, errors, tuple(times)))

    def _version_at(self, site: RolloutSite) -> Version:
        version = self.scenario.version
        if version == "odd":
            return "failing" if site.id == self.odd else "good"
        return version

    def _here(self, site: RolloutSite) -> LocalVersion:
        here = replace(self._loaded(site), former=site.former)
        if site.id not in self.measuring:
            return replace(here, why_no_accuracy="it has no data set")
        return replace(here, tested=Condition.ACCURACY) if here.state == "ready" else here

    def _loaded(self, site: RolloutSite) -> LocalVersion:
        if site.loading_since is None:
            return LocalVersion("absent", tried=site.counts)
        is_slow = site.id in self.slow and self.network.now < self.scenario.slow_until_s
        if is_slow or self.network.now < site.loading_since + LOAD_S:
            return LocalVersion("loading", tried=site.counts)
        if self.scenario.version == "refused":
            return LocalVersion("refused", "it is broken")
        return LocalVersion("ready", tried=site.counts)

    def _peers(self, site: RolloutSite) -> dict[SiteId, RolloutPeer]:
        found = {}
        for site_id, rumor in site.known.items():
            silence_s = self.network.now - rumor.heard_at
            presence: Literal["alive", "suspect", "away"] = "alive"
            if silence_s > SUSPECT_AFTER_S:
                presence = "suspect" if silence_s < AWAY_AFTER_S else "away"
            found[site_id] = RolloutPeer(site_id, site_id.hex()[:4], presence, rumor.trial)
        return found

    # --- trouble ---------------------------------------------------------------------------------
    def _crash(self) -> None:
        scenario, now = self.scenario, self.network.now
        if now > scenario.trouble_s:
            return
        site = self.rng.choice(sorted(self.sites.values(), key=lambda member: member.id))
        if site.is_up:
            site.is_up = False
            self.network.call_at(now + self.rng.uniform(0.1, 15.0), self._start, site.id)
        self.network.call_at(now + self.rng.expovariate(1 / scenario.crash_every_s), self._crash)

    def _start(self, one: SiteId) -> None:
        site, now = self.sites[one], self.network.now
        if site.is_up:
            return
        site.is_up, site.boots = True, site.boots + 1
        site.part = self._part(one, ID, VERSION, restored(ID, {ID: site.disk}))
        site.known = {other: Rumor(0, None, now) for other in site.known}
        site.loading_since, site.counts = None, RequestCounts()
        site.former = RequestCounts()
        site.sequence += 1_000  # its boot epoch
        self._tick(one, site.boots)

    def _cut(self) -> None:
        scenario, now = self.scenario, self.network.now
        if now > scenario.trouble_s:
            return
        some = self.rng.sample(sorted(self.sites), self.rng.randint(1, len(self.sites) // 2))
        rest = [site_id for site_id in self.sites if site_id not in some]
        self.network.cut(some, rest)
        if self.rng.random() < 0.7:  # noqa: PLR2004 - the others are one-way
            self.network.cut(rest, some)
        self.network.call_at(now + self.rng.uniform(1.0, 20.0), self.network.heal)
        self.network.call_at(now + self.rng.expovariate(1 / scenario.cut_every_s), self._cut)

    # --- rules -----------------------------------------------------------------------------------
    def _check(self, site: RolloutSite, before: RolloutState) -> None:
        """Check the rules that hold at every change."""
        stage, wave = site.part.state.stage, self.wave_of[site.id]
        name = f"site {site.id.hex()[:4]} of wave {wave + 1}"
        if before.stage in GONE_BACK or (site.id in self._back and stage not in GONE_BACK):
            self.broken.append(f"{name} had gone back and is {stage.name}")
        if stage is Stage.PASSED:
            self._check_evidence(site, name)
        is_needed_early = site.id in self.measuring or (site.id in self.busy and not self.busy & set(self.waves[0]))
        if stage is not Stage.TRYING or not wave or is_needed_early:
            return
        earlier, terms = self.waves[wave - 1], self.scenario.terms
        if len(earlier) == 1 and earlier[0] in self.slow:
            is_late = self.network.now >= terms.observe_s + terms.patience_s
            # It stands in. Sites that seem to be away let another one take itself for the next.
            if is_late and (site.id == self.waves[wave][0] or self.scenario.trouble_s):
                return
            earlier = self.waves[wave]
        if not self.passed.intersection(earlier):
            self.broken.append(f"{name} began and nobody of the wave before had passed")
        if self.scenario.version not in ("good", "odd"):
            self.broken.append(f"{name} began a version that is {self.scenario.version}")
        is_half_slow = len(earlier) > 2 and 2 * len(self.slow.intersection(earlier)) >= len(earlier)  # noqa: PLR2004 - one may always be late
        if is_half_slow and self.network.now < self.scenario.slow_until_s:
            self.broken.append(f"{name} began although half of the wave before is slow")

    def _check_evidence(self, site: RolloutSite, name: str) -> None:
        """Check the rules that hold when a site passes."""
        if not self.exposed & self.busy:
            self.broken.append(f"{name} passed before any site had a request")
        if site.served_s < self.scenario.terms.observe_s and Stage.ENDED not in self.stages().values():
            self.broken.append(f"{name} passed after it had served for only {site.served_s} s")

    def _judge(self) -> None:
        """Check the rules that hold at the end."""
        counted = Counter(self.stages().values())
        serving = sum(site.part.serves_new for site in self.sites.values())
        summary = ", ".join(f"{number} {stage.name}" for stage, number in counted.items())
        if not self.scenario.is_measurable:
            if self.passed:
                self.broken.append(f"a version that no site can measure has passed: {summary}")
        elif self.scenario.version == "good":
            never = self.slow if self.scenario.slow_until_s > self.network.now else set()
            if counted[Stage.ENDED] != len(self.sites) - len(never):
                self.broken.append(f"a good version has not reached all: {summary}")
        elif self.scenario.version == "odd":
            is_alone = counted[Stage.ALONE] == 1 and counted[Stage.ENDED] == len(self.sites) - 1
            if serving and not is_alone:
                self.broken.append(f"a version that failed at one site is still served: {summary}")
        elif serving or counted[Stage.FAILED] < 1:
            self.broken.append(f"a {self.scenario.version} version is still served: {summary}")


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation rollout``."""
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1, help="so many, from --seed on")
    parser.add_argument("--version", choices=("good", "refused", "failing", "slow", "odd"), default="good")
    parser.add_argument("--calm", action="store_true", help="no faults")


def run(args: Namespace) -> int:
    """Run and print each seed; return 1 if a rule was broken."""
    scenario = calm(args.version) if args.calm else RolloutScenario(args.version)
    is_broken = False
    for seed in range(args.seed, args.seed + args.seeds):
        world = RolloutWorld(seed, scenario).run()
        is_broken |= bool(world.broken)
        names = sorted(stage.name for stage in world.stages().values())
        ended = ", ".join(f"{names.count(name)} {name}" for name in dict.fromkeys(names))
        back_s = "" if world.failed_at is None else f", back in {world.back_at - world.failed_at:.1f} s"
        print(f"seed {seed}: {ended}; {len(world.exposed)} sites answered by it{back_s}")
        for rule in world.broken:
            print(f"  broken: {rule}")
    return int(is_broken)
