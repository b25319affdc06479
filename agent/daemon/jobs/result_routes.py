"""The admin API's route for the result files of a job.

======  ============================  ==================================================
GET     /1/jobs/{job}/result/{part}   the bytes of a ``Part``, or with ``checkpoint`` the latest parameters
======  ============================  ==================================================

``checkpoint-folder`` gives those of the recipe ``causal-lm`` as the part ``folder`` would.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Literal, Protocol, TypeAlias, cast, get_args

from aiohttp import web

from agent.daemon.api.interim_responses import keeping_client_waiting
from agent.daemon.api.logins import record_for_login, require_own_job
from agent.daemon.api.roles import LoginRoute
from agent.foundation.errors import NotFound
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.wire.answers.jobs import PARAMETERS_HEADER, ROUND_HEADER
from agent.wire.limits import CHUNK_BYTES

if TYPE_CHECKING:
    from agent.drivers.model_files.file_parts import FileOfParts

Part: TypeAlias = Literal["final", "best", "model", "folder"]
"""The last round's parameters, the most accurate ones (both safetensors), and the job's model as ONNX, or as a tar
file of a folder for transformers."""


class Checkpoint(Struct):
    """The parameters after a committed round."""

    round: int
    parameters: Digest
    content: "FileOfParts"
    """What users get; all its parts are in ``file``."""
    file: BinaryIO
    """It is open, so that it outlives the blob, which is removed two rounds later."""


class ResultOperations(Protocol):
    """Operations that the daemon implements; failures are ``AtollError``."""

    async def result(self, job: str, part: Part) -> "Path | FileOfParts":
        """A file with that part of the job's result, fetched from other sites if necessary.

        If it gets a residency label, all its parts are in one file.

        Raises:
            NotFound: no such job, or it has no such result.
            Refused: it is not over, or its parameters may not be at this site.
            Unreachable: no living site has it.
            AttemptFailed: the model cannot be exported; says why.
        """
        ...

    async def checkpoint(self, job: str) -> Checkpoint:
        """The latest parameters of a job in any state; the caller closes the file. Errors as ``result``."""
        ...

    async def checkpoint_folder(self, job: str) -> Checkpoint:
        """As ``checkpoint``, as a tar file of a folder for transformers."""
        ...


def routes(operations: ResultOperations) -> list[web.RouteDef]:
    """Routes of this module, for ``AdminServer.start``."""

    async def result(request: web.Request) -> web.StreamResponse:
        part = request.match_info["part"]
        if part not in (*get_args(Part), "checkpoint", "checkpoint-folder"):
            raise NotFound(f"a job's result has no part {part[:80]!r}")
        require_own_job(job := request.match_info["job"])
        if part.startswith("checkpoint"):
            find = operations.checkpoint if part == "checkpoint" else operations.checkpoint_folder
            async with keeping_client_waiting(request):
                checkpoint = await find(job)
            with checkpoint.file:
                record_for_login(request, f"download the checkpoint of round {checkpoint.round} of job {job}")
                headers = {ROUND_HEADER: str(checkpoint.round), PARAMETERS_HEADER: checkpoint.parameters.hex()}
                return await _send(request, checkpoint.content, checkpoint.file, headers)
        async with keeping_client_waiting(request):
            found = await operations.result(job, cast("Part", part))
        record_for_login(request, f"download {part} of job {job}")
        return await send_result(request, found, {})

    return [LoginRoute("submitter", web.get("/1/jobs/{job}/result/{part}", result))]


async def send_result(
    request: web.Request, found: "Path | FileOfParts", headers: Mapping[str, str]
) -> web.StreamResponse:
    """Respond with what ``ResultOperations.result`` has returned."""
    if isinstance(found, Path):
        return web.FileResponse(found, headers={"Content-Type": "application/octet-stream", **headers})
    with found.parts[0].file.open("rb", buffering=0) as file:
        return await _send(request, found, file, headers)


async def _send(
    request: web.Request, content: "FileOfParts", file: BinaryIO, headers: Mapping[str, str]
) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "application/octet-stream", **headers})
    response.content_length = content.size
    with suppress(ConnectionError):  # the reader is gone
        await response.prepare(request)
        await response.write(content.head)
        for part in content.parts:
            for at in range(part.start, part.end, CHUNK_BYTES):
                count = min(CHUNK_BYTES, part.end - at)
                await response.write(await asyncio.to_thread(os.pread, file.fileno(), count, at))
        await response.write_eof(content.tail)
    return response
