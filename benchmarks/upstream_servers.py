"""The mock model server of ``bench_upstream``, and the plain proxy with which Atoll is compared.

python upstream_servers.py mock|proxy HOST
"""

import asyncio
import json
import sys
from typing import Any

import aiohttp
import uvloop
from aiohttp import web

MOCK_PORT = 9000
PROXY_PORT = 9001
CHAT = "/v1/chat/completions"
WORD = " word"
TOKENS = 200
TOKEN_S = 0.02
BACKLOG = 4096
HEAD = {"id": "chatcmpl-1", "created": 1, "model": "chat"}


def format_event(**fields: Any) -> bytes:
    return b"data: %b\n\n" % json.dumps({**HEAD, "object": "chat.completion.chunk", **fields}).encode()


def format_delta(delta: dict[str, str], reason: str | None = None) -> bytes:
    return format_event(choices=[{"index": 0, "delta": delta, "finish_reason": reason}])


def count_usage(tokens: int) -> dict[str, int]:
    return {"prompt_tokens": 1, "completion_tokens": tokens, "total_tokens": tokens + 1}


def mock_routes() -> list[web.RouteDef]:
    """A request may set ``token_s``, the time between its tokens."""
    events = [format_delta({"content": f"{WORD}{number}"}) for number in range(TOKENS)]

    async def chat(request: web.Request) -> web.StreamResponse:
        asked = await request.json()
        if not asked["stream"]:
            choice = {"index": 0, "message": {"role": "assistant", "content": WORD}, "finish_reason": "stop"}
            return web.json_response({**HEAD, "choices": [choice], "usage": count_usage(1)})
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        for event in events:
            await response.write(event)
            await asyncio.sleep(asked.get("token_s", TOKEN_S))
        ending = format_delta({}, "stop")
        if "stream_options" in asked:
            ending += format_event(choices=[], usage=count_usage(TOKENS))
        await response.write(ending + b"data: [DONE]\n\n")
        return response

    async def models(_: web.Request) -> web.Response:
        return web.json_response({"data": [{"id": "chat"}]})

    return [web.post(CHAT, chat), web.get("/v1/models", models)]


def proxy_routes(host: str) -> list[web.RouteDef]:
    session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    async def chat(request: web.Request) -> web.StreamResponse:
        async with session.post(f"http://{host}:{MOCK_PORT}{CHAT}", data=await request.read()) as upstream:
            response = web.StreamResponse(headers={"Content-Type": upstream.content_type})
            await response.prepare(request)
            async for piece in upstream.content.iter_any():
                await response.write(piece)
        return response

    return [web.post(CHAT, chat)]


async def serve(role: str, host: str) -> None:
    """Print a line when the port is open."""
    is_mock = role == "mock"
    application = web.Application()
    application.add_routes(mock_routes() if is_mock else proxy_routes(host))
    runner = web.AppRunner(application, access_log=None, handler_cancellation=is_mock)
    await runner.setup()
    await web.TCPSite(runner, host, MOCK_PORT if is_mock else PROXY_PORT, backlog=BACKLOG).start()
    print("listening", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    # Only the proxy is measured. It gets the same loop as the gateway.
    run = asyncio.run if sys.argv[1] == "mock" else uvloop.run
    run(serve(*sys.argv[1:]))
