"""The admin API's route for the result files of a job.

======  ============================  ==================================================
GET     /1/jobs/{job}/result/{part}   the bytes of a ``Part``
======  ============================  ==================================================
"""

from pathlib import Path
from typing import Literal, Protocol, TypeAlias, cast, get_args

from aiohttp import web

from agent.daemon.api.interim_responses import keeping_client_waiting
from agent.daemon.api.logins import record_for_login, require_own_job
from agent.daemon.api.roles import LoginRoute
from agent.foundation.errors import NotFound

Part: TypeAlias = Literal["final", "best", "model", "folder"]
"""The last round's parameters, the most accurate ones (both safetensors), and the job's model as ONNX, or as a tar
file of a folder for transformers."""


class ResultOperations(Protocol):
    """Operations that the daemon implements; failures are ``AtollError``."""

    async def result(self, job: str, part: Part) -> Path:
        """A file with that part of the job's result, fetched from other sites if necessary.

        Raises:
            NotFound: no such job, or it has no such result.
            Refused: it is not over, or its parameters may not be at this site.
            Unreachable: no living site has it.
            AttemptFailed: the model cannot be exported; says why.
        """
        ...


def routes(operations: ResultOperations) -> list[web.RouteDef]:
    """Routes of this module, for ``AdminServer.start``."""

    async def result(request: web.Request) -> web.StreamResponse:
        part = request.match_info["part"]
        if part not in get_args(Part):
            raise NotFound(f"a job's result has no part {part[:80]!r}")
        require_own_job(job := request.match_info["job"])
        async with keeping_client_waiting(request):
            path = await operations.result(job, cast("Part", part))
        record_for_login(request, f"download {part} of job {job}")
        return web.FileResponse(path, headers={"Content-Type": "application/octet-stream"})

    return [LoginRoute("submitter", web.get("/1/jobs/{job}/result/{part}", result))]
