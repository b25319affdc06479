"""Reads what a job's code has printed here."""

import asyncio

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs.results import export_id
from agent.drivers.processes.job_logs import KEPT_BYTES, JobLogs
from agent.wire.answers.jobs import JobLog


class AdminJobLog:
    """The logs of jobs that this site knows."""

    def __init__(self, driver: Driver, logs: JobLogs) -> None:
        self._driver, self._logs = driver, logs

    async def log(self, job: str) -> str:
        """The end of the job's log at this site, which may train for its region's job.

        Raises:
            NotFound: no such job.
        """
        site_jobs = self._driver.site.site_jobs
        machine = site_jobs.find(job)
        region = site_jobs.region(machine.job.id)
        parts = (machine,) if region is None else (machine, region)
        ids = [*(part.job.id for part in parts), export_id(machine.job.id)]
        texts = [await asyncio.to_thread(self._logs.read, job_id) for job_id in ids]
        return "".join(texts)[-KEPT_BYTES:]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def log(request: web.Request) -> web.Response:
            job = request.match_info["job"]
            return answer(JobLog(id=job, log=await self.log(job)))

        return [web.get("/1/jobs/{job}/log", log)]
