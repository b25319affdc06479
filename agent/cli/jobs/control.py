"""Cancel, pause and resume a job: its document is signed again, and every site follows it."""

import argparse
from collections.abc import Callable
from dataclasses import replace

from agent.cli.jobs.status import ENDED
from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.drivers.system.clock import wall_s
from agent.federation.job_spec import BEGIN_WITHIN_DAYS, DAY_S
from agent.foundation.errors import NotFound, UsageError
from agent.wire.catalog_documents import Job


def cancel(args: argparse.Namespace) -> int:
    """End the job for good, at every site."""
    return _change(args, "cancelled", lambda job: replace(job, is_cancelled=True))


def pause(args: argparse.Namespace) -> int:
    """Train and count nothing more until the job is resumed."""
    return _change(args, "paused", lambda job: replace(job, is_paused=True))


def resume(args: argparse.Namespace) -> int:
    """Let a paused job go on from its last round."""
    return _change(args, "running", _resumed)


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


def _change(args: argparse.Namespace, wanted: str, changed: Callable[[Job], Job]) -> int:
    client = admin_client(args)
    state, job = _find(client, args.job)
    if state in ENDED and state != wanted:
        raise UsageError(f"job {job.id} has ended already: it is {state}", mend="atoll job submit starts a new one")
    after = changed(job)
    is_changed = after != job
    if is_changed:
        submit_bodies(client, load_signer(args), [after])
    if args.json:
        print_json({"id": job.id, "state": wanted if is_changed else state, "changed": is_changed})
    elif is_changed:
        print(f"{job.id} is {wanted}; every site follows as soon as it hears of it")
    else:
        print(f"nothing to do: {job.id} is {clean(state)}")
    return 0


def _find(client: AdminClient, name: str) -> tuple[str, Job]:
    """The job's state at this site, and its document."""
    states = {row["id"]: row["state"] for row in client.get("/1/jobs")["jobs"]}
    job = find_body(client, Job, "job", name)
    if job is None or name not in states:
        raise NotFound(f"there is no job {name!r}", mend="see atoll job list")
    return states[name], job
