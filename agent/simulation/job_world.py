"""One federated job on many sites: bad network, slow disks, sudden deaths; one seed gives one trace.

``job_fleet`` runs the sites, this module causes their faults, and ``job_checks`` checks the evidence.
"""

import math
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.events import LookAgain, Observed, RecoverRegister, ViewChanged
from agent.simulation.job_checks import JobRecording, NetworkCut, named, rounds_due, violations
from agent.simulation.job_fleet import BASE, CODE, START, Fleet, JobsUnderTest, TightLoop
from agent.simulation.job_site import JobScenario, JobSite
from agent.simulation.secure_sums.effects import MASKED

JUMP_S = 1e7
"""Wall clocks jump by up to four months when a site was stopped."""
KINDS = (b"update\0", b"part\0", b"range\0", b"result\0", b"carried\0", b"mean\0", b"initial\0", MASKED)


@dataclass(slots=True)
class JobReport:
    """The result of a run."""

    evidence: JobRecording
    violations: list[str]
    trace: str
    """Hash of everything that happened, in order."""
    finished_at: float | None
    asks: int
    epochs: int
    rounds: int


class JobWorld(Fleet):
    """One run; start it with ``simulate``."""

    def run(self) -> JobReport:
        """Run with faults, then without, and then check that the sites fall silent."""
        scenario, rng = self.scenario, self.rng
        for site in self.sites:
            late_s = 0.0 if rng.random() < 1 - scenario.late else rng.uniform(0.0, scenario.seconds / 2)
            self.network.call_at(late_s, self.start, site)
        if scenario.fault_every_s < scenario.seconds:
            self.network.call_at(rng.expovariate(1 / scenario.fault_every_s), self._some_fault)
        for _ in range(scenario.kills):
            self.network.call_at(rng.uniform(0.0, scenario.seconds), self._mark_aggregator)
        for _ in range(scenario.gone):
            self.network.call_at(rng.uniform(0.0, scenario.seconds), self._lose_for_ever)
        for _ in range(scenario.turnover):
            self.network.call_at(rng.uniform(0.0, scenario.seconds * 0.7), self._turn_over)
        self._submit_code()
        if scenario.recover:
            at = rng.uniform(2.0, scenario.seconds * 0.7)
            self.network.call_at(at, self._lose_the_majority)
        if scenario.cancel:
            self.network.call_at(rng.uniform(0.0, scenario.seconds), self._cancel)
        self.network.run_until(scenario.seconds)
        self._calm()
        deadline = scenario.seconds + scenario.patience_s
        while self.network.now < deadline and not self._is_complete():
            self.network.run_until(self.network.now + 1.0)
            self._show_ended_job()
        if self._is_complete():
            self.finished_at = self.network.now
        self._judge_end()
        return self._report()

    def _show_ended_job(self) -> None:
        """Have each site's operator look at the job once it is over there: bystanders fetch its rounds only then."""
        for site in self.sites:
            if site.is_up and site.is_over() and site.machine is not None:
                for job in list(site.site_jobs.machines if site.site_jobs else ()):
                    self.feed(site, Observed(wants_rounds=True), job)

    def _submit_code(self) -> None:
        """Give the job's code and base, if any, to one site, and have each site's operator approve it later."""
        if not self.scenario.has_code:
            return
        author = self.rng.choice(self.sites)
        for file in (CODE, BASE, START) if self.job.start else (CODE, BASE):
            self._effects.hold(author, named(file), file)

        def approve(site: JobSite) -> None:
            site.has_approved = True
            self.later(site, self.network.now, LookAgain())

        for site in self.sites:
            at = self.rng.uniform(0.0, self.scenario.seconds / 2)
            self.network.call_at(at, approve, site)

    def _report(self) -> JobReport:
        evidence = self.evidence
        for site in self.sites:
            if not site.is_gone:
                for job, book in self.books.items():
                    rows = site.rows("rounds", job)
                    book.histories[site.index] = {row["round"]: row for row in rows}
        epochs = max((c.value.epoch for c in evidence.chosen), default=0)
        rounds = max((c.value.round for c in evidence.chosen), default=0)
        return JobReport(
            evidence, self._violations(), self.recorder.trace.hexdigest(), self.finished_at, self.asks, epochs, rounds
        )

    def _violations(self) -> list[str]:
        found = violations(self.evidence)
        for job, book in self.books.items():
            if job != self.job.id:
                found += [f"{book.region}: {violation}" for violation in violations(book)]
        return found

    @property
    def _rounds_expected(self) -> int:
        return 0 if self.scenario.faulty_code >= len(self.sites) else rounds_due(self.evidence)

    def _is_complete(self) -> bool:
        wanted = 0 if self.scenario.cancel else self._rounds_expected
        return all(
            site.is_gone
            or (
                site.site_jobs is not None
                and all(machine.is_over for machine in site.site_jobs.machines.values())
                and (len(site.rows("rounds")) >= wanted or self._is_buried_elsewhere(site))
                and site.site_jobs.wake_at() == NEVER
            )
            for site in self.sites
        )

    def _is_buried_elsewhere(self, site: JobSite) -> bool:
        """Whether the site learned of the end from a tombstone: rounds that it lacks are lost."""
        return bool(site.tombstones()) and self.evidence.buried > 0

    def _judge_end(self) -> None:
        for site in self.sites:
            self._judge_whether_finished(site)
        if self.evidence.unfinished:
            return
        self._judge_silence()
        for site in self.sites:
            self._judge_leftovers(site)

    def _judge_whether_finished(self, site: JobSite) -> None:
        site_jobs = site.site_jobs
        if site.is_gone or site_jobs is None:
            return
        rounds = len(site.rows("rounds"))
        is_over = all(machine.is_over for machine in site_jobs.machines.values())
        is_short = rounds < self._rounds_expected and not self._is_buried_elsewhere(site)
        if not is_over or (is_short and not self.scenario.cancel):
            state = "over" if is_over else "not over"
            self.evidence.unfinished.append(
                f"site {site.index} has {rounds} rounds, {state}, long after the last fault"
            )
        elif site_jobs.wake_at() != NEVER:
            self.evidence.after_the_end.append(f"site {site.index} still wants to be woken")

    def _judge_silence(self) -> None:
        """Let the last calls end, and then expect no further one."""
        self.network.run_until(self.network.now + 60.0)
        before = self.asks
        self.network.run_until(self.network.now + 120.0)
        if self.asks != before:
            self.evidence.after_the_end.append(f"{self.asks - before} calls after the end")

    def _judge_leftovers(self, site: JobSite) -> None:
        """Note a site that keeps blobs which only the rounds needed."""
        if site.is_gone or site.machine is None:
            return
        best = None if site.machine.value is None else site.machine.value.best
        result = set() if best is None else {best.parameters}
        data = {digest: self.evidence.blobs[digest] for digest in sorted(site.blobs - result)}
        kinds = Counter(blob.split(b"\0", 1)[0] for blob in data.values() if blob.startswith(KINDS))
        kinds[b"update"] += sum(bool(book.updates.keys() & data) for book in self.books.values())
        served = (b"update", b"part", b"range", b"result", b"carried", b"masked")
        if any(kinds[kind] for kind in served) or kinds[b"mean"] + kinds[b"initial"] > 1:
            self.evidence.leftovers.append(f"site {site.index} keeps {dict(kinds)}")

    # --- faults ----------------------------------------------------------------------------------
    def _some_fault(self) -> None:
        if self.is_calm:
            return
        rng, now = self.rng, self.network.now
        self.network.call_at(now + rng.expovariate(1 / self.scenario.fault_every_s), self._some_fault)
        lasts_s = rng.expovariate(1 / (2 * self.scenario.fault_every_s))
        site = rng.choice(self.sites)
        match rng.randrange(7):
            case 0 | 1:
                self.crash(site)
                self.network.call_at(now + lasts_s, lambda: self.start(site))
            case 2:
                self.network.pause(site.index, now + lasts_s)
                site.wall_offset_s = JUMP_S * math.sin(1000.0 * now)
                self.views_change()
                self.network.call_at(now + lasts_s + 0.001, self.views_change)
            case 3 | 4 if self.cut is None:
                side = rng.sample(range(len(self.sites)), rng.randint(1, max(1, len(self.sites) - 1)))
                if self.job.regions and rng.random() < 0.5:  # noqa: PLR2004 - one region of two
                    name = rng.choice(self.job.regions).name
                    side = [n for n in range(len(self.sites)) if self.region(n) == name]
                others = [n for n in range(len(self.sites)) if n not in side]
                self.network.cut(side, others)
                if rng.random() < 0.7:  # noqa: PLR2004 - most cuts are two-way
                    self.network.cut(others, side)
                    self._note_cut(side, others)
                self.views_change()
                self.network.call_at(now + lasts_s, self._heal)
            case 5:
                wrong = set(rng.sample(range(len(self.sites)), len(self.sites) // 2))
                self.see(site, site.boot_epoch, site.view - wrong)
                self.network.call_at(now + lasts_s, self.views_change)
            case _:
                self._mark_aggregator()

    def _note_cut(self, side: Sequence[int], others: Sequence[int]) -> None:
        for part in (side, others):
            ids = frozenset(self.sites[n].id for n in part)
            # Otherwise the minority changes meanwhile.
            is_fixed = not self.scenario.turnover and not self.scenario.recover
            if is_fixed and len(ids & set(self.job.committee)) <= len(self.job.committee) // 2:
                self.cut = (self.network.now, ids)

    def _heal(self) -> None:
        if self.cut is not None:
            began_at, minority = self.cut
            self.evidence.cuts.append(NetworkCut(began_at, self.network.now, minority))
            self.cut = None
        self.network.heal()
        self.cut_spokes()
        self.views_change()

    def _mark_aggregator(self) -> None:
        """Kill the present aggregator within a few effects; it comes back later."""
        acting = [s for s in self.sites if s.machine is not None and s.machine.aggregation]
        if acting and not self.is_calm:
            self.rng.choice(acting).kill_after = self.rng.randint(1, 25)

    def _destroy(self, site: JobSite) -> None:
        """Lose a site with its disk."""
        self.crash(site)
        site.is_gone = True

    def _lose_for_ever(self) -> None:
        committee = [self.index[site] for site in self.job.committee]
        lost = [s.index for s in self.sites if s.is_gone]
        may = [
            s
            for s in self.sites
            if not s.is_gone
            and (s.index not in committee or sum(n in committee for n in lost) < (len(committee) - 1) // 2)
            and len(self.sites) - len(lost) > self.scenario.sites_min + 1
        ]
        acting = [s for s in may if s.machine is not None and s.machine.aggregation]
        if may:
            site = self.rng.choice(acting or may)
            self._destroy(site)

    def _turn_over(self) -> None:
        """Lose and revoke a committee member, if all others are up and know of the last change.

        The former committee counts until a living site has read that the next one is in place.
        """
        roster = self.roster
        members = [self.sites[self.index[s]] for s in roster.members]
        knowing = [s for s in self.sites if s.is_up and s.machine is not None and s.machine.committee == roster.members]
        left = [s for s in self.sites if not s.is_gone]
        may = not roster.is_joint and all(not s.is_gone for s in members) and len(knowing) > 1
        if self.is_calm or len(left) <= max(self.scenario.sites_min + 1, len(roster.members)):
            return
        if not may:
            self.network.call_at(self.network.now + 1.0, self._turn_over)
            return
        site = self.rng.choice(members)
        self._destroy(site)
        later = self.network.now + self.rng.uniform(0.0, 5.0)
        self.network.call_at(later, lambda: self._revoke(site.id))

    def _revoke(self, site: SiteId) -> None:
        self.revoked.add(site)
        self.views_change()
        for other in self.sites:
            self.later(other, self.network.now + self.rng.uniform(0.0, 1.0), ViewChanged())

    def _lose_the_majority(self) -> None:
        """Lose a majority when some site that stays has read all that was committed, so that no round is lost."""
        members = [self.index[site] for site in self.job.committee]
        lost = self.rng.sample(members, len(members) // 2 + 1)
        best = self._best_informed(set(lost))
        last = max((choice.value.progress for choice in self.evidence.chosen), default=None)
        known = best.machine.value if best is not None and best.machine is not None else None
        if best is None or known is None or known.progress != last or known.parameters is None:
            if not self.is_calm:
                self.network.call_at(self.network.now + 0.5, self._lose_the_majority)
            return
        for n in lost:
            self._destroy(self.sites[n])
            self._revoke(self.sites[n].id)
        self.network.call_at(self.network.now + self.rng.uniform(0.0, 10.0), lambda: self._recover(set(lost), best))

    def _best_informed(self, lost: set[int]) -> JobSite | None:
        """The site that an operator would choose: one that stays, and has the blobs that its value names."""
        found = [
            site
            for site in self.sites
            if site.index not in lost
            and site.machine is not None
            and not site.is_gone
            and site.machine.value is not None
            and site.machine.value.blobs <= site.blobs
        ]
        return max(found, key=lambda site: site.machine.value.progress, default=None)  # type: ignore[union-attr]

    def _recover(self, lost: set[int], informed: JobSite | None = None) -> None:
        """Repeat the operator's recovery until it is done.

        The operator waits while ``informed`` is down: a recovery without it would discard rounds that only it knows.
        """
        recovered = [
            s
            for s in self.sites
            if s.machine is not None and s.machine.value is not None and s.machine.value.recoveries
        ]
        best = self._best_informed(lost)
        if recovered:
            return
        is_awaited = informed is not None and informed.machine is None and not informed.is_gone
        if best is not None and not is_awaited:
            left = tuple(s for s in self.job.committee if self.index[s] not in lost)
            others = [s.id for s in self.sites if s.id not in self.job.committee]
            members = (*left, *others)[: len(self.job.committee)]
            self.later(best, self.network.now, RecoverRegister(left, members))
        self.network.call_at(self.network.now + 5.0, lambda: self._recover(lost, informed))

    def _cancel(self) -> None:
        """Spread the cancelled document; sites that are down or late learn of it after their next start."""
        self.is_cancelled = self.evidence.is_cancelled = True
        for site in self.sites:
            self.tell_of_cancellation(site)

    def _calm(self) -> None:
        self.is_calm = True
        self.faults.loss = self.faults.duplicate = 0.0
        for site in self.sites:
            self.network.pause(site.index, 0.0)
            site.kill_after = None
            self.start(site)
        self._heal()


def simulate(seed: int, scenario: JobScenario | None = None, parts: JobsUnderTest | None = None) -> JobReport:
    """Run one seed to its end and check its evidence."""
    world = JobWorld(
        Random(seed),  # noqa: S311 - reproducible on purpose
        scenario if scenario is not None else JobScenario(),
        parts if parts is not None else JobsUnderTest(),
    )
    try:
        return world.run()
    except TightLoop:
        return world._report()  # noqa: SLF001 - the front door of this very class


def add_arguments(parser: ArgumentParser) -> None:
    """Declare what ``run`` reads."""
    parser.add_argument("--seed", type=int, default=1, help="first seed")
    parser.add_argument("--runs", type=int, default=10, help="how many seeds, from the first on")
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--committee", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--patience", type=int, default=0, help="stop early, as in a job file")
    parser.add_argument("--seconds", type=float, default=60.0, help="virtual seconds of trouble")
    parser.add_argument("--secure-sum", action="store_true", help="as in a job file; needs 6 sites")
    parser.add_argument("--cancel", action="store_true", help="cancel the job on the way")


def run(args: Namespace) -> int:
    """``python -m agent.simulation job``: 0 if every seed's job kept every rule and ended."""
    scenario = JobScenario(
        sites=args.sites,
        committee=args.committee,
        rounds=args.rounds,
        seconds=args.seconds,
        patience=args.patience,
        cancel=args.cancel,
        gone=1 if args.sites > 3 else 0,  # noqa: PLR2004 - three sites need all
        secure_sum=args.secure_sum,
        sites_min=4 if args.secure_sum else 2,
    )
    bad = 0
    for seed in range(args.seed, args.seed + args.runs):
        report = simulate(seed, scenario)
        bad += bool(report.violations)
        ended = "never" if report.finished_at is None else f"{report.finished_at:.0f} s"
        sys.stdout.write(
            f"seed {seed}: {'WRONG' if report.violations else 'ok'} rounds={report.rounds} "
            f"epochs={report.epochs} calls={report.asks} ended={ended} trace={report.trace[:12]}\n"
        )
        for violation in report.violations[:10]:
            sys.stdout.write(f"  {violation}\n")
    sys.stdout.write(f"{args.runs - bad} of {args.runs} seeds are good\n")
    return 1 if bad else 0
