"""A training job that has been submitted."""

import math
import time
from contextlib import closing
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from agent.cli.jobs.metrics_formatting import listed, means_in, metrics_of, time_left
from agent.cli.jobs.status import ENDED, RECONNECT_S, cautions, outcome, read_all_rounds, read_last_rounds
from agent.cli.jobs.withheld_metrics import check_not_withheld
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_rollouts
from agent.cli.shared.output import clean
from agent.client import frames
from agent.client.commands import Commands
from agent.client.progress import Progress, warn
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.wire.answers.jobs import JobDetails
from agent.wire.answers.models import ModelList

if TYPE_CHECKING:
    from pandas import DataFrame

POLL_S = 0.3
POLL_RATIO = 10
"""Pause for each second that an answer took, so that a job of many rounds and sites does not keep the agent busy."""
SERVED_S = 60.0
"""Long enough to load a model. Slow links and rollouts in waves take longer than a notebook should wait."""


class JobFailed(AtollError):
    """A job has failed or was cancelled."""

    job: "Job"


class Job:
    """A job in the cluster, from ``Client.submit`` or ``Client.job``. It goes on when this program ends."""

    def __init__(self, job_id: str, admin: AdminClient, commands: Commands) -> None:
        self.id = job_id
        self._admin = admin.for_job(job_id)
        self._commands = commands

    def __repr__(self) -> str:
        """Name the job."""
        return f"<Job {self.id}>"

    def status(self) -> dict[str, Any]:
        """Return what ``atoll job show --json`` prints, such as ``state``, ``final``, ``checks`` and ``published``."""
        return read_all_rounds(self._admin, self.id)

    def wait(self, timeout_s: float | None = None) -> Self:
        """Show a progress bar until the job has finished and its model is served, or a standing job rests.

        Raises:
            JobFailed: it has failed or was cancelled.
            Busy: it still runs after ``timeout_s``.
        """
        give_up_at = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        done = 0.0
        with closing(Progress(is_quiet=self._commands.is_quiet)) as progress:
            while True:
                status, took_s = self._status_by(min(give_up_at, time.monotonic() + RECONNECT_S))
                if status.epochs:
                    progress.show(status.epochs_done or 0.0, status.epochs, _summary(status), "epoch")
                else:
                    done = max(done, status.round + (status.trained or 0))
                    progress.show(done, status.rounds, _summary(status))
                if _has_ended(status):
                    break
                progress.explain(status.reason, time.monotonic())
                if time.monotonic() >= give_up_at:
                    what = f"{self.id} is still {status.state} after {timeout_s:g} s"
                    raise Busy(what, why=status.reason, mend="wait() again, or cancel() it")
                time.sleep(max(POLL_S, POLL_RATIO * took_s))
            progress.say(*outcome(status))
        warn(*cautions(status))
        if status.state == "resting" and status.is_held_back:
            warn(f"atoll: {clean(status.reason)}")
        if failure := _failure(status):
            what = f"{self.id} {failure}"
            error = JobFailed(what, why=status.reason, mend=f"`atoll job show {self.id}` has each site's state")
            error.job = self
            raise error
        if status.state == "finished" and status.published:
            self._wait_until_served(status, status.published, min(give_up_at, time.monotonic() + SERVED_S))
        return self

    def metrics(self, *, by_site: bool = False) -> "DataFrame":
        """Return the metrics on held-out rows so far, indexed by round, or by round and site.

        Raises:
            Refused: no site of the login that answers is within the job's residency.
        """
        status = JobDetails.read(self.status())
        if status.withheld:
            self._admin = self._admin.for_job(self.id)  # a site within it may be back
            status = JobDetails.read(self.status())
            check_not_withheld(self._admin, status)
        if by_site:
            return frames.site_rounds(status)
        return frames.rounds(status.rounds_done, mean_over_sites=means_in(status))

    def download(self, folder: str | PathLike[str] | None = None, **options: object) -> Path:
        """Write parameters, model and metrics into a folder, and return it; the options are those of ``job result``."""
        return Path(self._commands.run("job result", [self.id], {"out": folder, **options})["folder"])

    def cancel(self) -> None:
        """Cancel the job permanently, at every site."""
        self._commands.run("job cancel", [self.id], {})

    def pause(self) -> None:
        """Pause the job at every site, until ``resume``."""
        self._commands.run("job pause", [self.id], {})

    def resume(self) -> None:
        """Continue the paused job after its last round."""
        self._commands.run("job resume", [self.id], {})

    def extend(self, *, rounds: int | None = None, epochs: int | None = None) -> None:
        """Raise the total of rounds, or of epochs over a shared dataset, while the job runs or is paused."""
        self._commands.run("job extend", [self.id], {"rounds": rounds, "epochs": epochs})

    def _wait_until_served(self, status: JobDetails, published: str, give_up_at: float) -> None:
        """Otherwise the next request could find no model, or get the previous version's answer."""
        name, _, version = published.partition(":")
        trainers = (site.name for row in status.rounds_done[-1:] for site in row.counted)
        barred = status.barred_deploy_sites
        expected = {site: "waiting" for site in status.deploy_sites or trainers if site not in barred}
        while True:
            rows = ModelList.read(self._admin.get("/1/models", model=name)).models
            ours = next((row for row in rows if row.version == version), None)
            if ours and (ours.is_retired or any(row.published_ms > ours.published_ms for row in rows)):
                return  # the job has ended long ago
            states = expected | {site.name: site.state for site in (ours.sites if ours else ())}
            late = [site for site, state in states.items() if state in ("waiting", "fetching", "loading")]
            if not late:
                return
            if time.monotonic() >= give_up_at:
                warn(f"atoll: {len(late)} sites do not serve {name}:{version} yet; {self._explain_delay(name)}")
                return
            time.sleep(POLL_S)

    def _explain_delay(self, model: str) -> str:
        if any(rollout.is_held for rollout in list_rollouts(self._admin, model)):
            return f"its rollout waits for a condition that is not measured, see atoll rollout status {model}"
        return "see atoll model status"

    def _status_by(self, give_up_at: float) -> tuple[JobDetails, float]:
        """Return the status and the time that its answer took; the site may be restarting."""
        while True:
            asked_at = time.monotonic()
            try:
                return read_last_rounds(self._admin, self.id), time.monotonic() - asked_at
            except (Unreachable, Busy):
                if time.monotonic() >= give_up_at:
                    raise
            time.sleep(POLL_S)


def _has_ended(status: JobDetails) -> bool:
    """A standing job also rests before its first cycle."""
    return status.state in ENDED or (
        status.state == "resting" and status.repeat is not None and status.repeat.cycle > 0
    )


def _failure(status: JobDetails) -> str:
    if status.state == "resting" and status.repeat and status.repeat.completed_cycle < status.repeat.cycle:
        return "has not completed its cycle"
    return {"failed": "has failed", "cancelled": "was cancelled"}.get(status.state, "")


def _summary(status: JobDetails) -> str:
    newest = next(filter(None, map(metrics_of, reversed(status.rounds_done))), dict[str, float]())
    first = dict([*newest.items()][:1])
    return "  ".join(filter(None, (listed(first), time_left(status) or status.state)))
