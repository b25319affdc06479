"""Responses that may take minutes: spaces before the JSON text show that the agent is working.

So a client can tell a long task from an agent that hangs, without knowing how long the task takes.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

import orjson
from aiohttp import web

from agent.daemon.api.error_responses import late_failure
from agent.daemon.api.json_bodies import Json, answer
from agent.foundation.errors import AtollError

ALIVE_S = 5.0
"""The command line gives up after 30 s without a byte."""


async def answer_slowly(request: web.Request, work: Coroutine[Any, Any, Json]) -> web.StreamResponse:
    """Respond with the result of ``work``, which is cancelled if the client disconnects."""
    task = asyncio.create_task(work, name=f"answer to {request.path}")
    try:
        done, _ = await asyncio.wait({task}, timeout=ALIVE_S)
        if done:
            return answer(task.result())
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        while not done:
            await response.write(b" ")
            done, _ = await asyncio.wait({task}, timeout=ALIVE_S)
        await response.write(orjson.dumps(_result(task)))
        await response.write_eof()
        return response
    finally:
        task.cancel()


def _result(task: "asyncio.Task[Json]") -> Json:
    try:
        return task.result()
    except AtollError as error:
        return late_failure(error)
