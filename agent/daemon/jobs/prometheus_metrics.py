"""The figures of running and paused jobs in ``/metrics``. A figure that is not known has no series."""

from collections import defaultdict
from collections.abc import Iterator

from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs.metrics import render_gauges, underway
from agent.daemon.jobs.training_figures import TrainingFigures
from agent.drivers.system.clock import monotonic_s
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.events import Observed
from agent.logic.federation.state.job_register_transitions import length_of
from agent.logic.site.jobs import submitted_s
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import JobEventReceived
from agent.wire.answers.jobs import Training

JOBS_MAX = 8
"""More jobs than a cluster trains at once. Running ones come first, then the newest."""
SITES_MAX = 32
"""Other sites' series in all jobs together. Otherwise a fleet's series would grow with the square of its sites."""
READ_EVERY_S = 10.0
STALE_S = 600.0
"""A site that does not follow a job reads it after each scrape. What it read longer ago is not exported."""
Sample = tuple[str, str, float | None]
"""A key of ``GAUGES``, further labels, and the value."""


def render_jobs(driver: Driver, figures: TrainingFigures) -> str:
    """Return the metrics, and have the jobs that this site does not follow read for the next scrape."""
    site, now = driver.site, monotonic_s()
    site_jobs = site.site_jobs
    machines = [
        machine for job, machine in site_jobs.machines.items() if not machine.is_over and site_jobs.is_whole(job)
    ]
    machines.sort(key=lambda machine: (machine.job.is_paused, -submitted_s(site.catalog, machine.job.id)))
    families: dict[str, dict[str, float]] = defaultdict(dict)
    room = SITES_MAX
    for machine in machines[:JOBS_MAX]:
        if machine.is_passive:
            driver.feed(JobEventReceived(machine.job.id, Observed(READ_EVERY_S)))
        if machine.value is None or not machine.is_current(now - STALE_S):
            continue
        training = figures.of_running_job(machine, site_jobs.region(machine.job.id))
        if training is not None and len(training.sites) > room:
            training.sites = [row for row in training.sites if row.name == site.identity.claims.name]
        elif training is not None:
            room -= len(training.sites)
        for name, labels, value in _samples(site, machine, training, now):
            if value is not None:
                families[name][f'job_id="{machine.job.id}"{labels}'] = value
    return render_gauges(families)


def _samples(site: Site, machine: JobMachine, training: Training | None, now: float) -> Iterator[Sample]:
    job, value = machine.job, machine.value
    yield "round", "", value.round if value else None
    yield "rounds", "", machine.cycle.after + length_of(job, value).rounds
    yield "paused", "", int(job.is_paused)
    yield "remaining_seconds", "", underway(machine, site.site_jobs, now).left_s
    if training is None:
        return
    yield "step", "", training.step
    yield "epochs_done", "", training.epochs_done
    yield "train_loss", "", training.train_loss
    yield "held_out_loss", "", training.held_out_loss
    if job.is_paused or machine.is_resting:  # the rates of its last rounds would say that it trains
        return
    yield "work_per_second", f',unit="{training.unit}"', training.per_s
    yield "training_ratio", "", training.training_share
    for row in training.sites:
        name = f',site="{_escaped(row.name)}"'
        yield "site_work_per_second", f'{name},unit="{row.unit}"', row.per_s
        yield "site_training_ratio", name, row.training_share
        for activity, share in (row.time_shares or {}).items():
            yield "site_time_ratio", f'{name},activity="{activity}"', share


def _escaped(text: str) -> str:
    """A region's name comes from another site's record of the round."""
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
