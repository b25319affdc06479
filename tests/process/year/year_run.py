"""Carries out a plan, and checks the fleet after each step. ``test_year_process`` starts it within ``isolated``."""

import json
import shutil
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from pathlib import Path

import year_actions
import year_checks as checks
import year_faults
import year_observations as observed
from daemon_cluster import Daemon, patient
from nat_networks import internet
from year_fleet import Fleet, Violations, YearSite
from year_machines import DAY_S, Clock
from year_plan import Step, plan
from year_traffic import Applications, infer

from agent.drivers.system.clock import wall_s

SETTLE_S_MAX = patient(150)
POLL_S = 2.0
HASTEN_EVERY_S = 30.0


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
        self.samples = defaultdict(list)
        self.hastened_at = 0.0

    def run(self, steps: list[Step]) -> None:
        self.eventually("the start", self.unsettled)
        year_actions.roll_out_trained_versions(self.fleet)
        for self.violations.step, step in enumerate(steps, 1):
            self.violations.note(str(step))
            self.clock.advance(self.step_days)
            self.eventually("the jump of the clocks", self.unheard_clocks)
            for name in (*step.milestones, *step.actions):
                with self.violations.collecting(name):
                    getattr(year_actions, name)(self.fleet)
            time.sleep(step.delay_s)
            self.suffer(step)
            self.eventually("after the faults", self.unsettled)
            for site in self.fleet.running():
                with self.violations.collecting(f"the records of {site.name}"):
                    self.check_records(site)
            with self.violations.collecting(f"the restart of {step.restarted}"):
                self.check_restart(self.fleet.sites[step.restarted])
        self.eventually("the end", self.unsettled)
        self.check_year()

    def suffer(self, step: Step) -> None:
        with ExitStack() as faults:
            for name, fault in step.faults.items():
                site = self.fleet.sites[name]
                faults.enter_context(self.violations.collecting(f"the end of {fault} at {name}"))
                with self.violations.collecting(f"{fault} at {name}"):
                    self.check_charges(site)
                    faults.enter_context(getattr(year_faults, fault)(self.fleet, site))
            time.sleep(step.fault_s)

    def eventually(self, check: str, violations) -> None:
        """Wait until ``violations()`` yields nothing, or collect what it yields in the end."""

        def current():
            self.restart_crashed()
            try:
                yield from violations()
            except Exception as error:  # noqa: BLE001 - a site may be starting
                yield repr(error)

        ends_at, last = time.monotonic() + SETTLE_S_MAX, ""
        while first := next(current(), ""):
            if time.monotonic() > ends_at:
                self.violations.add(check, current())
                return
            if first[:45] != last[:45]:  # the rest may count seconds
                self.violations.note(f"{check}, waiting: {(last := first)[:300]}")
            time.sleep(POLL_S)

    def restart_crashed(self) -> None:
        """Do what systemd does."""
        for site in self.fleet.running():
            if (code := site.process.poll()) is not None:
                self.violations.add("crash", [f"{site.name} has ended with {code}: {site.log()[-700:]}"])
                site.process = None
                site.start()

    def unheard_clocks(self):
        """The hub signs nothing until it has heard that the other clocks have jumped too."""
        time.sleep(POLL_S)  # it looks at its own once a second
        if abs(self.fleet.hub.get("/1/status")["clock_ahead_s"]) > 60:
            yield "the hub doubts its clock"

    def unsettled(self):
        """Yield what the sites have yet to do by themselves."""
        for ask in (self.unconnected, self.unfinished, self.disagreements):
            for site in self.fleet.running():
                yield from (f"{site.name}: {text}" for text in ask(site))

    def unconnected(self, site: YearSite):
        if site.get("/1/status")["certificate"]["expires_at"] < wall_s() + (self.step_days + 0.5) * DAY_S:
            yield "its certificate is not renewed"
        if wrong := site.alive() ^ {one.name for one in self.fleet.running()}:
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
        heard = self.applications[site].heard
        if not heard or heard[-1]["at"] < wall_s() - 10:
            yield "its stream is silent"

    def hasten_poll(self) -> None:
        """A job that has rested for days asks for new rows every 15 real minutes, but at once when it is resumed."""
        if time.monotonic() > self.hastened_at + HASTEN_EVERY_S:
            self.fleet.as_admin("job", "pause", self.fleet.standing_job)
            time.sleep(POLL_S)
            self.fleet.as_admin("job", "resume", self.fleet.standing_job)
            self.hastened_at = time.monotonic()

    def disagreements(self, site: YearSite):
        fleet = self.fleet
        wanted = observed.shared_state(fleet, fleet.hub) | {"scale": fleet.good_version, "shares": fleet.shares}
        wanted |= {one["name"]: 200 if one is fleet.admins[-1] else 401 for one in fleet.admins}
        found = observed.shared_state(fleet, site)
        if site.program:  # the previous release has neither streams nor standing jobs
            for key in ("stream pump", f"job {fleet.standing_job}", "risk"):
                wanted[key] = found[key] = None
        elif isinstance(found["risk"], int):
            yield f"risk answers {found['risk']}"
        yield from checks.differences(wanted, found)
        if (answer := infer(site, "far", fleet.token))[0] != 200:
            yield f"far answers {answer}"
        # Events that a full disk has refused are reported for an hour of running time, so that somebody sees it.
        yield from checks.complaints(site.get("/1/doctor")["checks"], ["outbox disk"] * site.had_full_disk)

    def check_restart(self, site: YearSite) -> None:
        """The site restarts without its network, so that no other can tell it what it has forgotten."""
        before = observed.own_state(self.fleet, site)
        site.stop()
        with year_faults.cut_link(self.fleet, site):
            site.start().wait_ready()
            self.eventually(
                f"the restart of {site.name}", lambda: checks.differences(before, observed.own_state(self.fleet, site))
            )

    def check_records(self, site: YearSite) -> None:
        self.check_audit(site)
        if site in self.fleet.with_data:
            self.check_events(site)
            for job in self.fleet.private_jobs[-1:]:
                counted = observed.counted_updates(self.fleet.hub.get(f"/1/jobs/{job}"), site)
                self.violations.add(f"the ledger of {site.name}", checks.lost_charges(counted, observed.charges(site)))
            self.check_charges(site)
        for key, amount in observed.resources(site, len(self.audit[site]), self.events_checked[site]).items():
            self.samples[key].append(amount)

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
        first, last = heard[0]["id"], heard[-1]["id"]
        self.violations.add(f"the stream of {site.name}", checks.wrong_events(heard))
        stored = applications.stored_events(first - 1, last)
        self.violations.add(f"the outbox of {site.name}", checks.lost_events(heard, stored))
        self.eventually(f"the sink of {site.name}", lambda: checks.lost_events(heard, applications.sink.events()))

    def check_year(self) -> None:
        for site in self.fleet.running():
            with self.violations.collecting(f"the commands at {site.name}"):
                doctor = json.loads(site.cli("doctor", "--json", ok=False).stdout)["checks"]
                self.violations.add(site.name, checks.complaints(doctor, ["outbox disk"] * site.had_full_disk))
                site.cli("audit", "verify")
            self.violations.add(f"the log of {site.name}", checks.tracebacks(site.log()))
        for (resource, user), samples in self.samples.items():
            if len(samples) >= checks.SAMPLES_MIN:
                self.violations.note(f"{resource} of {user}: {samples}")
            self.violations.add(user, checks.growth(resource, samples))
        totals = {
            "answers": sum(one.answers for one in self.applications.values()),
            "forwarded requests": self.fleet.done["forwarded requests"],
            "events": sum(self.events_checked.values()),
            "epsilon": sum(one.get("epsilon", 0) for one in self.charges.values()),
        }
        self.violations.note(f"checked: {totals}")
        self.violations.add("nothing to check", (name for name, amount in totals.items() if not amount))


def main(folder: Path, seed: int, steps: int, step_days: int) -> None:
    """Leave the violations and the sites' logs in ``folder``."""
    Daemon.program = ()
    violations = Violations()
    with internet() as net:
        fleet = Fleet(net, seed)
        try:
            year_actions.found_fleet(fleet)
            Year(fleet, Clock(folder), step_days, violations).run(plan(seed, steps))
        finally:
            (folder / "violations.json").write_text(json.dumps(violations.found))
            for log in net.folder.glob("*/log"):
                shutil.copy(log, folder / f"{log.parent.name}.log")
            for site in fleet.running():
                site.process.terminate()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
