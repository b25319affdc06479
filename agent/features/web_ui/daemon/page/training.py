"""What the web UI does with training jobs, besides ``/1/jobs``.

======  ==========================  =================================================================
GET     /1/jobs/{job}               as at the admin socket, without the text of this site's error, which may have cells
GET     /data/job                   ``?job=ID``: the same with the last rounds only
GET     /data/job/summary           the same without warnings about columns, for people who are not admins
GET     /data/job/result/{part}     ``?job=ID``: a file, as of ``/1/jobs/ID/result/{part}``
POST    /data/job/cancel            ``{"job": ID}`` -> ``{"bodies": [base64]}``, the document for an admin to sign
======  ==========================  =================================================================
"""

import base64
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import cast, get_args

from aiohttp import web

from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import PageRoute
from agent.daemon.jobs.error_texts import without_error_texts
from agent.daemon.jobs.result_routes import Part, ResultOperations, send_result
from agent.features.web_ui.logic.answers import Drafts
from agent.foundation.errors import NotFound
from agent.logic.catalog.catalog import Catalog
from agent.wire.answers.jobs import JobDetails
from agent.wire.catalog_documents import Job, Key
from agent.wire.documents.kinds import BODIES

ROUNDS_MAX = 100
"""More would not fit a screen, and a round may have hundreds of updates."""
ENDINGS = {"model": "onnx", "final": "safetensors", "best": "safetensors", "folder": "tar"}


def routes(
    show_job: Callable[[str, int], Awaitable[JobDetails]], catalog: Catalog, results: ResultOperations
) -> list[web.RouteDef]:
    """Routes of this module."""

    async def shown(job: object, rounds_max: int = ROUNDS_MAX) -> JobDetails:
        return without_error_texts(await show_job(_job(job).id, rounds_max))

    async def whole(request: web.Request) -> web.Response:
        return answer(await shown(request.match_info["job"], -1))

    async def show(request: web.Request) -> web.Response:
        return answer(await shown(request.query.get("job")))

    async def summary(request: web.Request) -> web.Response:
        job = await shown(request.query.get("job"))
        job.warnings = []
        return answer(job)

    async def cancel(request: web.Request) -> web.Response:
        wanted = _job((await read_object(request, ("job",))).get("job"))
        cancelled = replace(wanted, is_cancelled=True)
        return answer(Drafts(bodies=[base64.b64encode(BODIES.pack(cancelled)).decode()]))

    async def result(request: web.Request) -> web.StreamResponse:
        job, part = _job(request.query.get("job")), request.match_info["part"]
        if part not in get_args(Part):
            raise NotFound(f"a job's result has no part {part[:80]!r}")
        found = await results.result(job.id, cast("Part", part))
        name = f"{job.id}-{part}.{ENDINGS[part]}"
        return await send_result(request, found, {"Content-Disposition": f'attachment; filename="{name}"'})

    def _job(name: object) -> Job:
        entry = catalog.get(Key("job", str(name)[:160]))
        if entry is None or not isinstance(entry.body, Job):
            raise NotFound(f"there is no job {name!r:.80}")
        return entry.body

    return [
        web.get("/1/jobs/{job}", whole),
        web.get("/data/job", show),
        PageRoute("viewer", web.get("/data/job/summary", itemized(summary))),
        web.get("/data/job/result/{part}", result),
        web.post("/data/job/cancel", cancel),
    ]
