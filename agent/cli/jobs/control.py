"""Cancel, pause and resume a job: its document is signed again, and every site follows it."""

import argparse
from collections.abc import Callable
from dataclasses import dataclass, replace

from agent.cli.jobs.status import ENDED
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import find_body, submit_bodies
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.reporting import reporting_to
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, UsageError
from agent.logic.federation.job_spec import BEGIN_WITHIN_DAYS, DAY_S
from agent.wire.answers.jobs import JobList
from agent.wire.catalog_documents import Job


@dataclass(frozen=True, slots=True)
class JobChange:
    """A job's state after a request to change it."""

    id: str
    state: str
    is_changed: bool

    def as_json(self) -> Json:
        """Return what ``--json`` prints."""
        return {"id": self.id, "state": self.state, "changed": self.is_changed}


def cancel(args: argparse.Namespace) -> int:
    """Run ``atoll job cancel``."""
    return _print_change(cancel_job(args.job, command_caller(args)), as_json=args.json)


def pause(args: argparse.Namespace) -> int:
    """Run ``atoll job pause``."""
    return _print_change(pause_job(args.job, command_caller(args)), as_json=args.json)


def resume(args: argparse.Namespace) -> int:
    """Run ``atoll job resume``."""
    return _print_change(resume_job(args.job, command_caller(args)), as_json=args.json)


def cancel_job(job_id: str, caller: Caller) -> JobChange:
    """End the job for good, at every site."""
    return _change(job_id, caller, "cancelled", lambda job: replace(job, is_cancelled=True))


def pause_job(job_id: str, caller: Caller) -> JobChange:
    """Train and count nothing more until the job is resumed."""
    return _change(job_id, caller, "paused", lambda job: replace(job, is_paused=True))


def resume_job(job_id: str, caller: Caller) -> JobChange:
    """Let a paused job go on from its last round."""
    return _change(job_id, caller, "running", _resumed)


def _resumed(job: Job) -> Job:
    if not job.is_paused:
        return job
    now_s = wall_s()
    if 0 < job.end_by_s <= now_s:
        raise UsageError(
            f"the end date of job {job.id} has passed while it was paused",
            mend="atoll job cancel ends it; submit it again with a later one (end_within_days)",
        )
    # The pause does not count against the time that it has to begin.
    begin_by_s = job.begin_by_s and max(job.begin_by_s, int(now_s + BEGIN_WITHIN_DAYS * DAY_S))
    return replace(job, is_paused=False, begin_by_s=begin_by_s)


def _change(job_id: str, caller: Caller, wanted: str, changed: Callable[[Job], Job]) -> JobChange:
    state, job = find_job(caller.client, job_id)
    if state in ENDED and state != wanted:
        raise UsageError(f"job {job.id} has ended already: it is {state}", mend="atoll job submit starts a new one")
    after = changed(job)
    if after == job:
        return JobChange(job.id, state, is_changed=False)
    with reporting_to(caller.reporter):
        submit_bodies(caller.client, caller.signer, [after])
    return JobChange(job.id, wanted, is_changed=True)


def _print_change(change: JobChange, *, as_json: bool) -> int:
    if as_json:
        print_json(change.as_json())
    elif change.is_changed:
        print(f"{change.id} is {change.state}; every site follows as soon as it hears of it")
    else:
        print(f"nothing to do: {change.id} is {clean(change.state)}")
    return 0


def find_job(client: AdminClient, name: str) -> tuple[str, Job]:
    """The job's state at this site, and its document."""
    states = {row.id: row.state for row in JobList.read(client.get("/1/jobs")).jobs}
    job = find_body(client, Job, "job", name)
    if job is None or name not in states:
        raise NotFound(f"there is no job {name!r}", mend="see atoll job list")
    return states[name], job
