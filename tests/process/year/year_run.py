"""Carries out a plan, and checks the fleet after each step. ``test_year_process`` starts it within ``isolated``."""

import json
import shutil
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import cache, partial
from itertools import product
from pathlib import Path

import year_actions
import year_checks as checks
import year_faults
import year_losses
import year_observations as observed
from daemon_cluster import WITH_TRAINERS, Daemon, patient
from nat_networks import internet
from year_fleet import BACKUPS_KEPT, Fleet, YearSite
from year_machines import DAY_S, Clock
from year_plan import SPARED, Step, one_hub_plan, plan
from year_stakes import Stakes
from year_traffic import Applications, infer
from year_violations import Violations, with_errors

from agent.drivers.system.clock import wall_s

SETTLE_S_MAX = patient(150)
NOTICE_S = 2.0
"""In this time a site notices that its clock has jumped, or that a job is paused."""
HASTEN_EVERY_S = 30.0
KILLED_WORKER = r".*running; it ended \d+ s ago \(killed by SIGKILL\)"
"""``doctor`` reports it for a minute. Only the end of the run waits for that."""
STALE_IN_RELEASE = "clock:|inbound calls: its clock|outbound calls: .*TCP port 7411|history: the history is not written"
"""The previous release reports these long after their cause has ended."""
DROPPED_EVENTS = "outbox disk:|stream gap:"
"""Events and readings that a full disk has refused are reported for an hour, so that somebody sees it."""


class Year:
    """One run, with what the sites have acknowledged so far."""

    def __init__(self, fleet: Fleet, clock: Clock, step_days: int, violations: Violations) -> None:
        self.fleet, self.clock, self.step_days, self.violations = fleet, clock, step_days, violations
        self.applications = {
            site: fleet.net.stack.enter_context(closing(Applications(site, fleet.token, violations)))
            for site in fleet.sites.values()
        }
        self.audit, self.charges = defaultdict(list), defaultdict(dict)
        self.events_checked = defaultdict(int)
        self.samples, self.file_ages = defaultdict(list), defaultdict(dict)
        self.jobs = {}
        self.stakes = {name: Stakes(fleet, site) for name, site in fleet.sites.items()}
        self.events_lost = defaultdict(int)
        """By site, how many of the events that its reader has got were on a disk that has died."""
        self.jobs_before_loss = defaultdict(int)
        """By site. Of these private jobs, it may know only the sum of their charges."""
        self.hastened_at = 0.0
        self.awaited = None
        """The question of ``unsettled`` that has failed last. While it fails, a poll need not ask the others."""

    def run(self, steps: list[Step], folder: Path) -> None:
        self.eventually("the start", self.unsettled)
        year_actions.roll_out_trained_versions(self.fleet)
        year_actions.train_privately(self.fleet)
        self.eventually("the first private job", self.unfinished_first_job)
        for site in self.fleet.with_data:
            counted = observed.counted_updates(self.jobs[self.fleet.private_jobs[0]], site)
            self.charges[site] = observed.charges(site) | counted
        for self.violations.step, step in enumerate(steps, 1):
            self.violations.note(str(step))
            self.raise_stakes(step)
            self.clock.advance(self.step_days)
            time.sleep(NOTICE_S)
            self.eventually("the jump of the clocks", self.unheard_clocks)
            if self.fleet.has_backups:
                self.eventually("the scheduled backups", self.missing_backups)
            backed_up_by = wall_s()
            for name in (*step.milestones, *step.actions):
                with self.violations.collecting(name):
                    getattr(year_actions, name)(self.fleet)
            time.sleep(step.delay_s)
            self.suffer(step)
            self.eventually("after the faults", partial(self.unsettled, KILLED_WORKER))
            for site in self.fleet.running():
                with self.violations.collecting(f"the records of {site.name}"):
                    self.check_records(site)
            for name, loss in step.losses.items():
                with self.violations.collecting(f"{loss} at {name}"):
                    self.lose_and_recover(self.fleet.sites[name], loss, backed_up_by)
            with self.violations.collecting(f"the restart of {step.restarted}"):
                self.check_restart(self.fleet.sites[step.restarted])
            (folder / "resources.txt").write_text("".join(f"{key}: {sample}\n" for key, sample in self.samples.items()))
        self.eventually("the end", self.unsettled)
        self.check_year()

    def suffer(self, step: Step) -> None:
        with ExitStack() as faults:
            for name, fault in step.faults.items():
                site = self.fleet.sites[name]
                site.crashes += fault in ("power_cut", "kill", "kill_worker", "full_disk")
                faults.enter_context(self.violations.collecting(f"the end of {fault} at {name}"))
                with self.violations.collecting(f"{fault} at {name}"):
                    self.check_charges(site)
                    faults.enter_context(getattr(year_faults, fault)(self.fleet, site))
            time.sleep(step.fault_s)

    def raise_stakes(self, step: Step) -> None:
        """The next jump of the clocks makes a backup due."""
        if step.losses:
            self.eventually("before the backups", partial(self.unsettled, KILLED_WORKER))
        for name in step.losses:
            with self.violations.collecting(f"the tokens and labels of {name}"):
                self.stakes[name].add_before_backup()

    def missing_backups(self):
        for site in self.fleet.running():
            if observed.last_backup_at(site) < wall_s() - DAY_S:
                yield f"{site.name} has none of today"

    def lose_and_recover(self, site: YearSite, loss: str, backed_up_by: float) -> None:
        fleet, stakes, check = self.fleet, self.stakes[site.name], f"the recovery of {site.name}"
        stakes.revoke_and_erase()
        self.eventually(f"the revocations at {site.name}", stakes.list_accepted)
        spent = observed.charges(site).get("epsilon", 0.0)
        if observed.last_backup_at(site) <= backed_up_by:  # the site's hour for backups may have come meanwhile
            fleet.count("losses after revocations")
            fleet.done["losses after erasures and spending"] += spent > stakes.spent_at_backup
        self.violations.note(f"{loss} at {site.name}")
        with stakes.watched(self.violations):
            getattr(year_losses, loss)(fleet, site)
            self.violations.note(year_losses.recover(fleet, site))
            self.write_off(site, spent, has_outbox=loss != "dead_disk")
            if site in fleet.with_data:  # the standing job needs this site for its next cycle
                year_actions.add_rows(fleet)
            site.start()
            self.eventually(check, partial(self.unsettled, KILLED_WORKER))
            self.eventually(f"the backup of {site.name}", stakes.list_lost)
        self.violations.add(check, stakes.list_returned())
        self.check_charges(site)
        for former in site.state_dir.glob("replaced-*"):  # the damaged database is left to the operator
            shutil.rmtree(former)

    def write_off(self, site: YearSite, spent: float, *, has_outbox: bool) -> None:
        """Stop expecting what no backup has. ``Stakes`` checks the audit entries from before the backup."""
        applications = self.applications[site]
        self.audit[site] = []
        applications.forwarded.clear()
        self.charges[site] = {"epsilon": spent}
        self.jobs_before_loss[site] = len(self.fleet.private_jobs)
        self.samples.pop(("disk", site.name), None)
        if not has_outbox:
            self.events_lost[site] = len(applications.heard)

    def eventually(self, check: str, ask) -> None:
        def current():
            self.restart_crashed()
            return ask()

        self.violations.eventually(check, current)

    def restart_crashed(self) -> None:
        """Do what systemd does."""
        for site in self.fleet.running():
            if (code := site.process.poll()) is not None:
                self.violations.add("crash", [f"{site.name} has ended with {code}: {site.log()[-700:]}"])
                site.process = None
                site.start()

    def unfinished_first_job(self):
        """No fault disturbs it, so it must succeed, and each later fault has charges to lose."""
        (name,) = self.fleet.private_jobs
        job = self.jobs[name] = self.fleet.with_data[0].get(f"/1/jobs/{name}")
        if job["state"] != "finished" or not job["rounds_done"]:
            yield f"it is {job['state']} in round {job['round']}: {job['reason']}"

    def unheard_clocks(self):
        """The hub signs nothing until it has heard that the other clocks have jumped too."""
        if abs(self.fleet.hub.get("/1/status")["clock_ahead_s"]) > 60:
            yield "the hub doubts its clock"

    def unsettled(self, *excused: str):
        """Yield what the sites have yet to do by themselves. The awaited question comes first, then the cheap ones."""
        at_hub = cache(partial(observed.shared_state, self.fleet, self.fleet.hub))
        asks = self.unconnected, self.unfinished, partial(self.complaints, excused), partial(self.disagreements, at_hub)
        questions = list(product(range(len(asks)), self.fleet.running()))
        questions.sort(key=lambda question: question != self.awaited)
        for number, site in questions:
            for text in with_errors(asks[number], site):
                self.awaited = (number, site)
                yield f"{site.name}: {text}"
        self.awaited = None

    def complaints(self, excused, site: YearSite):
        excused = [*excused, *[DROPPED_EVENTS] * site.had_full_disk, *[STALE_IN_RELEASE] * bool(site.program)]
        excused.append(checks.wrong_clock_pattern([member.name for member in self.fleet.running() if member.program]))
        return checks.complaints(site.get("/1/doctor")["checks"], excused)

    def unconnected(self, site: YearSite):
        if site.get("/1/status")["certificate"]["expires_at"] < wall_s() + (self.step_days + 0.5) * DAY_S:
            yield "its certificate is not renewed"
        if wrong := site.alive() ^ {member.name for member in self.fleet.running()}:
            yield f"it is wrong about whether {sorted(wrong)} are alive"

    def unfinished(self, site: YearSite):
        fleet = self.fleet
        if site not in fleet.with_data:
            return
        for job in site.get("/1/jobs")["jobs"]:
            if job["id"] == fleet.standing_job:
                is_done = job["state"] == "resting" and job["round"] >= fleet.done["new rows"]
                if not is_done and job["state"] == "resting" and self.violations.step:
                    self.hasten_poll()
            else:
                is_done = job["state"] in ("finished", "failed")  # a site that loses an update runs out of budget
            if not is_done:
                yield f"{job['id']} is {job['state']} in round {job['round']}: {job['reason']}"
        heard = self.applications[site].heard[self.events_lost[site] :]
        if not heard or heard[-1]["at"] < wall_s() - 10:
            yield "its stream is silent"

    def hasten_poll(self) -> None:
        """A job that has rested for days asks for new rows every 15 real minutes, but at once when it is resumed."""
        if time.monotonic() > self.hastened_at + HASTEN_EVERY_S:
            self.fleet.as_admin("job", "pause", self.fleet.standing_job)
            time.sleep(NOTICE_S)
            self.fleet.as_admin("job", "resume", self.fleet.standing_job)
            self.hastened_at = time.monotonic()

    def disagreements(self, at_hub, site: YearSite):
        fleet = self.fleet
        wanted = at_hub() | {"scale": fleet.good_version, "shares": fleet.shares}
        wanted |= {admin["name"]: 200 if admin is fleet.admins[-1] else 401 for admin in fleet.admins}
        found = observed.shared_state(fleet, site)
        if site.program:  # the previous release has neither streams nor standing jobs
            for key in ("stream pump", f"job {fleet.standing_job}", "risk"):
                wanted[key] = found[key] = None
        elif isinstance(found["risk"], int):
            yield f"risk answers {found['risk']}"
        yield from checks.differences(wanted, found)
        if (answer := infer(site, "far", fleet.token))[0] != 200:
            yield f"far answers {answer}"

    def check_restart(self, site: YearSite) -> None:
        """The site restarts without its network, so that no other can tell it what it has forgotten."""
        if site.program:  # the previous release forgets a version that it still tries
            self.eventually(f"the rollouts of {site.name}", partial(observed.versions_on_trial, site))
        before = observed.own_state(self.fleet, site)
        site.stop()
        with year_faults.cut_link(self.fleet, site):
            site.start().wait_ready()
            self.eventually(
                f"the restart of {site.name}", lambda: checks.differences(before, observed.own_state(self.fleet, site))
            )

    def check_records(self, site: YearSite) -> None:
        self.check_log(site)
        self.check_audit(site)
        if site in self.fleet.with_data:
            self.check_events(site)
            for job in self.fleet.private_jobs[self.jobs_before_loss[site] :][-1:]:
                self.jobs[job] = self.fleet.hub.get(f"/1/jobs/{job}")
                counted = observed.counted_updates(self.jobs[job], site)
                self.violations.add(f"the ledger of {site.name}", checks.lost_charges(counted, observed.charges(site)))
            self.check_charges(site)
        amounts = observed.resources(site, len(self.audit[site]), self.events_checked[site], self.file_ages)
        for key, amount in amounts.items():
            self.samples[key].append(amount)

    def check_log(self, site: YearSite) -> None:
        check, log = f"the log of {site.name}", site.log()[site.log_checked :]
        self.violations.add(check, [*checks.tracebacks(log), *checks.crashed_workers(site.workers_killed, log)])
        site.log_checked, site.workers_killed = site.log_checked + len(log), 0

    def check_charges(self, site: YearSite) -> None:
        before, self.charges[site] = self.charges[site], observed.charges(site)
        self.violations.add(f"the ledger of {site.name}", checks.lost_charges(before, self.charges[site]))

    def check_audit(self, site: YearSite) -> None:
        check, before, forwarded = f"the audit log of {site.name}", self.audit[site], self.applications[site].forwarded
        due = forwarded[:]
        del forwarded[: len(due)]
        self.fleet.done["forwarded requests"] += len(due)

        def unaudited():
            self.audit[site] = observed.audit_entries(site)
            return checks.unaudited_requests(due, observed.audited_requests(self.audit[site]))

        self.eventually(check, unaudited)
        self.violations.add(check, checks.lost_audit_entries(before, self.audit[site]))

    def check_events(self, site: YearSite) -> None:
        """What the reader has seen must reach the sink, and stay for other readers."""
        applications, checked = self.applications[site], self.events_checked[site]
        heard = applications.heard[max(checked - 1, 0) :]
        self.events_checked[site] = max(checked - 1, 0) + len(heard)
        self.violations.add(f"the stream of {site.name}", checks.wrong_events(heard, site.crashes))
        heard = applications.heard[max(checked - 1, self.events_lost[site]) : self.events_checked[site]]
        first, last = heard[0]["id"], heard[-1]["id"]
        stored = applications.stored_events(first - 1, last)
        self.violations.add(f"the outbox of {site.name}", checks.lost_events(heard, stored))
        self.eventually(f"the sink of {site.name}", lambda: checks.lost_events(heard, applications.sink.events()))

    def check_whole_records(self, site: YearSite) -> None:
        """A late fault may have damaged early records. ``atoll doctor`` also has checks of its own."""
        with self.violations.collecting(f"the records of {site.name}"):
            self.events_checked[site] = 0
            self.check_records(site)
            doctor = json.loads(site.cli("doctor", "--json", ok=False).stdout)["checks"]
            self.violations.add(site.name, checks.complaints(doctor, [DROPPED_EVENTS] * site.had_full_disk))
            site.cli("audit", "verify")
        if self.fleet.has_backups:
            self.eventually(
                f"the backups of {site.name}",
                lambda: checks.surplus_backups(BACKUPS_KEPT, site.get("/1/backups")["backups"]),
            )

    def check_year(self) -> None:
        for site in self.fleet.running():
            self.check_whole_records(site)
        for (resource, user), samples in self.samples.items():
            self.violations.add(user, checks.growth(resource, samples))
        totals = {
            "answers": sum(application.answers for application in self.applications.values()),
            "forwarded requests": self.fleet.done["forwarded requests"],
            "events": sum(self.events_checked.values()),
            "looks at streams with a usable model": sum(
                bool(usable) for applications in self.applications.values() for _, usable in applications.looks
            ),
            "epsilon": sum(charge.get("epsilon", 0) for charge in self.charges.values()),
            "private rounds": sum(len(job["rounds_done"]) for job in self.jobs.values()),
            "processes that ran throughout": sum(
                resource == "memory" and user.endswith(SPARED) and len(samples) >= self.violations.step
                for (resource, user), samples in self.samples.items()
            ),
        }
        if self.fleet.has_backups:
            for name in ("losses after revocations", "losses after erasures and spending"):
                totals[name] = self.fleet.done[name]
            for name in ("tries of revoked tokens", "readings of budgets", "exports of samples"):
                totals[name] = sum(stakes.looks[name] for stakes in self.stakes.values())
        failures = [job["reason"] for job in self.jobs.values() if job["state"] == "failed"]
        self.violations.note(f"{len(failures)} of {len(self.jobs)} private jobs failed: {failures}")
        self.violations.note(f"checked: {totals}")
        self.violations.add("nothing to check", (name for name, amount in totals.items() if not amount))


def main(folder: Path, seed: int, steps: int, step_days: int, hubs: int) -> None:
    """Leave the violations, the samples of resources and the sites' logs in ``folder``."""
    Daemon.program = ()
    WITH_TRAINERS.add(("doctor", "--json"))  # it would load PyTorch once for each data set
    violations = Violations(SETTLE_S_MAX)
    with internet() as net:
        violations.note(f"seed {seed}; the sites are in {net.folder}")
        fleet = Fleet(net, seed, has_one_hub=hubs == 1)
        planned = (one_hub_plan if hubs == 1 else plan)(seed, steps)
        try:
            year_actions.found_fleet(fleet)
            Year(fleet, Clock(folder), step_days, violations).run(planned, folder)
        finally:
            (folder / "violations.json").write_text(json.dumps(violations.found))
            for log in net.folder.glob("*/log"):
                shutil.copy(log, folder / f"{log.parent.name}.log")
            for site in fleet.running():
                site.process.terminate()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
