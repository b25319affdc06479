"""``atoll job extend``: gives a running or paused job more rounds or epochs."""

import argparse
import time
from dataclasses import dataclass, replace

from agent.cli.jobs.control import find_job
from agent.cli.jobs.status import ENDED, read_last_rounds
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import submit_bodies
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import print_json
from agent.cli.shared.reporting import note, reporting_to
from agent.foundation.errors import Busy, UsageError
from agent.logic.federation.job_extension import check_extension
from agent.wire.answers.jobs import JobDetails
from agent.wire.catalog_documents import PASSES_MAX, ROUNDS_MAX, Job, JobLength

CONFIRMED_S = 60.0
"""A committee with a majority takes seconds."""
POLL_S = 0.25


@dataclass(frozen=True, slots=True)
class Extended:
    """A job's length after a request to extend it."""

    id: str
    length: JobLength
    is_changed: bool
    is_confirmed: bool = True
    """False for a job that no site runs yet: its committee takes the extension when it begins."""

    def as_json(self) -> Json:
        """Return what ``--json`` prints."""
        return {
            "id": self.id,
            "rounds": self.length.rounds,
            "epochs": self.length.passes or None,
            "changed": self.is_changed,
            "confirmed": self.is_confirmed,
        }


def extend(args: argparse.Namespace) -> int:
    """Run ``atoll job extend``."""
    done = extend_job(args.job, args.rounds, args.epochs, command_caller(args))
    if args.json:
        print_json(done.as_json())
        return 0
    rounds, passes = done.length.rounds, done.length.passes
    end = f"{rounds} rounds"
    if passes:
        end = f"{passes} epochs" + f", or after {end} if that is sooner" * (rounds < ROUNDS_MAX)
    if not done.is_changed:
        print(f"nothing to do: {done.id} ends after {end}")
    else:
        print(f"{done.id} now ends after {end}" + "; no site runs it yet" * (not done.is_confirmed))
    return 0


def extend_job(job_id: str, rounds: int | None, epochs: int | None, caller: Caller) -> Extended:
    """Raise the job's totals to these, and wait until its committee has decided.

    Raises:
        AtollError: the job cannot be extended, has ended first, or its committee does not answer.
    """
    if not (rounds or epochs):
        raise UsageError("say how long the job is to be", mend="give its new total with --rounds N or --epochs N")
    for flag, given, most in (("rounds", rounds, ROUNDS_MAX), ("epochs", epochs, PASSES_MAX)):
        if (given or 0) > most:
            raise UsageError(f"a job has at most {most:,} {flag}", mend=f'go on in a new job with start = "{job_id}"')
    wanted, client = JobLength(rounds or 0, epochs or 0), caller.client
    _, job = find_job(client, job_id)
    check_extension(replace(job, extension=wanted))
    shown = read_last_rounds(client, job_id)
    if "training" not in shown:
        raise UsageError(f"{client.this_site} runs an older Atoll, which cannot extend jobs", mend="upgrade it")
    before = _length(job, shown)
    _require_open(job, shown, wanted)
    if wanted.rounds and before.passes and before.rounds == ROUNDS_MAX:
        raise UsageError(f"job {job.id} ends after {before.passes} epochs", mend="extend it with --epochs")
    _require_no_shorter("rounds", wanted.rounds, before.rounds)
    _require_no_shorter("epochs", wanted.passes, before.passes)
    if before.longest(wanted) == before:
        return Extended(job.id, before, is_changed=False)
    with reporting_to(caller.reporter):
        if (signed := job.extension.longest(wanted)) != job.extension:
            submit_bodies(client, caller.signer, [replace(job, extension=signed)])
        if job.end_by_s:
            note(f"atoll: the job's end date (end_within_days) stays; atoll job show {job.id} tells it")
    if shown.value is None:
        return Extended(job.id, before.longest(signed), is_changed=True, is_confirmed=False)
    return Extended(job.id, _wait_for_committee(client, job, signed), is_changed=True)


def _length(job: Job, shown: JobDetails) -> JobLength:
    """The job's length as its committee has decided it."""
    return JobLength(job.rounds, job.passes).longest(JobLength(**(shown.value or {}).get("extension", {})))


def _require_no_shorter(flag: str, wanted: int, present: int) -> None:
    if 0 < wanted < present:
        raise UsageError(
            f"the job has {present} {flag} already",
            why=f"--{flag} is its new total",
            mend=f"for {wanted} more, give --{flag} {present + wanted}",
        )


def _require_open(job: Job, shown: JobDetails, wanted: JobLength) -> None:
    """Refuse a job whose last round is committed, and say how to go on from its result."""
    is_training_over = (shown.value or {}).get("state", "running") != "running"
    if shown.state not in ENDED and not is_training_over:
        return
    keys = [f'start = "{job.id}:final"'] if shown.round else []
    if wanted.rounds > shown.round:
        keys.append(f"rounds = {wanted.rounds - shown.round}")
    if wanted.passes > (passes := _length(job, shown).passes):
        keys.append(f"epochs = {wanted.passes - passes}")
    is_over = shown.state in ENDED
    raise UsageError(
        f"job {job.id} cannot be extended: "
        + (f"it is {shown.state}" if is_over else "its last round is committed")
        + f", after {shown.round} rounds",
        why="its optimizers' state is gone, so a new job begins them anew",
        mend=f"{'' if is_over else 'when it has finished, '}submit its job file again"
        + (f" with {' and '.join(keys)}" if keys else ""),
    )


def _wait_for_committee(client: AdminClient, job: Job, wanted: JobLength) -> JobLength:
    give_up_at = time.monotonic() + CONFIRMED_S
    while time.monotonic() < give_up_at:
        shown = read_last_rounds(client, job.id)
        if (length := _length(job, shown)) == length.longest(wanted):
            return length
        _require_open(job, shown, wanted)
        time.sleep(POLL_S)  # only this command waits
    raise Busy(
        f"the extension of {job.id} is signed, but its committee has not confirmed it",
        why="it counts as soon as a majority of the committee is reached, unless the last round comes first",
        mend=f"atoll job show {job.id} says what is missing, and has the job's rounds",
    )
