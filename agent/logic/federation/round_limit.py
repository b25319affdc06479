"""Finds out whether a job will have had its rounds before it has made its passes over a shared dataset."""

from math import ceil
from typing import Final

from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import ROUNDS_MAX, Job

LONG_S: Final = 30 * 86_400
"""A limit that lies further ahead is not worth a warning."""


def check_rounds_suffice(job: Job, samples: int, sites: int) -> None:
    """Refuse a job whose epochs need more rounds than any job has, even with all ``sites``.

    Raises:
        UsageError: it needs more, and its file has not asked for an earlier end with ``rounds``.
    """
    if job.rounds < ROUNDS_MAX or not (job.passes and job.round_steps):
        return
    sites = _sites_in_round(job, sites)
    if (needed := ceil(_steps(job, samples) / (job.round_steps * sites))) > ROUNDS_MAX:
        raise UsageError(
            f"the job would end before its {job.passes} epochs",
            why=f"with {_count_sites(sites)} they take about {needed:,} rounds, and a job has at most {ROUNDS_MAX:,}",
            mend=_longer_rounds(job, samples),
        )


def warn_of_rounds(job: Job, samples: int, sites: int) -> str:
    """Say that the job may end before its epochs; empty if it has rounds enough, even at a single site."""
    if not job.passes or job.evaluate_only:
        return ""
    end = f"the job ends after {job.rounds:,} rounds"
    if job.round_seconds:
        seconds = job.rounds * job.round_seconds
        if seconds >= LONG_S:
            return ""
        mend = "round_seconds" if job.rounds == ROUNDS_MAX else "rounds"
        return f"{end}, or {seconds / 3600:.3g} hours of training, even if its epochs are not done; if so, raise {mend}"
    needed = ceil(_steps(job, samples) / (job.round_steps * job.rounds))
    if needed <= 1:
        return ""
    if needed <= (sites := _sites_in_round(job, sites)):
        return (
            f"{end}, which suffice for its epochs only if {needed} sites train in each; {_longer_rounds(job, samples)}"
        )
    epochs = job.rounds * job.round_steps * job.batch * sites / samples
    return f"{end}, which with {_count_sites(sites)} are about {epochs:.3g} of its {job.passes} epochs; raise rounds"


def _steps(job: Job, samples: int) -> int:
    return ceil(job.passes * samples / job.batch)


def _sites_in_round(job: Job, sites: int) -> int:
    """A job that asks for more sites than there are waits for them."""
    return max(job.sites_min, min(sites, job.sites_per_round or sites))


def _longer_rounds(job: Job, samples: int) -> str:
    return f"round_steps = {ceil(_steps(job, samples) / job.rounds)} is enough with any number of sites"


def _count_sites(count: int) -> str:
    return f"{count} site{'s' * (count != 1)}"
