"""A site that keeps many finished jobs."""

import time
from random import Random

from agent.foundation.database_write_requests import Scalar
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.state.effect_queue import JobContext
from agent.logic.federation.state.events import ViewChanged
from agent.logic.federation.state.job_register_transitions import JobValue, encode_value
from agent.logic.site.jobs import SiteJobs
from agent.wire.catalog_documents import Job

ME = SiteId(b"m" * 32)
OTHERS = tuple(SiteId(bytes([n]) * 32) for n in range(3))


class Around:
    """A job's context in which all sites live and no blob is held."""

    def alive(self) -> dict[SiteId, float]:
        return dict.fromkeys((*OTHERS, ME), 1.0)

    def __getattr__(self, name: str) -> object:
        return lambda *_: {"region": "", "refusal": ""}.get(name, False)


def idle_jobs(number: int) -> tuple[int, int, float]:
    """Effects of a change of the members on finished jobs: calls and fetches, timers, and microseconds for all jobs."""
    stored, jobs = {}, []
    for n in range(number):
        job = Job(JobId(f"job-{n:08x}"), "mnist-2nn", "digits", OTHERS, 3, 1, 8, 0.1, 1, 1, 60.0, "", ())
        value = JobValue(job.id, 1, OTHERS[0], 3, Digest(bytes(32)), None, "finished", None, 0, "", ())
        row: dict[str, Scalar] = {
            "job": job.id,
            "promised_number": 1,
            "promised_proposer": b"p" * 48,
            "accepted_number": 1,
            "accepted_proposer": b"p" * 48,
            "value": encode_value(value),
        }
        stored[job.id] = Restored(value=value, register=row)
        jobs.append(job)
    numbers = iter(range(10**9))
    around: JobContext = Around()  # type: ignore[assignment]
    site_jobs = SiteJobs(ME, 1, lambda: next(numbers), around, Random(1), stored, "")
    for job in jobs:
        site_jobs.open(job, 0.0)
    site_jobs.woke(0.0)
    began = time.perf_counter()
    effects = site_jobs.step_all(ViewChanged(), 1.0)
    took_us = 1e6 * (time.perf_counter() - began)
    timers = sum(machine.wake_at() != NEVER for machine in site_jobs.machines.values())
    return len(effects), timers, took_us
