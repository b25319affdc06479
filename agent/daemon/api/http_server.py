"""The admin API: JSON over HTTP on a Unix socket, for this site's user and root only.

``agent.daemon.logins`` serves some of the same routes to other machines.

Each part of the agent brings its own ``routes``; the ``feature.py`` of its folder lists them. They all follow these
rules:

- Answers are plain JSON values. Digests and site ids are lower-case hex, instants are seconds of Unix time, and
  ``_ms``, ``_s`` and ``_bytes`` name the unit.
- Keys are only added, never renamed: the command line and operators' scripts read them.
- A method that is not ``async`` answers from memory and returns within a millisecond or so.
- A failure is an ``AtollError``, which the operator gets as ``{"error": {"what", "why", "mend"}}`` with 400 (wrong
  input), 403 (not allowed), 404, 409 (the outcome is unknown, or the configuration forbids it) or 503 (try again).
  A defect is a 500.
"""

import asyncio
import base64
import contextlib
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import orjson
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from agent.daemon.api import unix_socket
from agent.daemon.api.data_provenance import answering
from agent.daemon.api.error_responses import failure
from agent.daemon.api.json_bodies import Json, answer
from agent.foundation.errors import AtollError, Busy, Refused, UsageError
from agent.logic.training.origin_policy import ANYONE, OPERATOR
from agent.wire.limits import DOCUMENTS_PER_REQUEST_MAX, REQUEST_DOCUMENTS_BYTES_MAX

BODY_BYTES_MAX = (REQUEST_DOCUMENTS_BYTES_MAX + DOCUMENTS_PER_REQUEST_MAX * 1024) * 4 // 3 + 4096
"""The largest JSON body: that many documents in base64."""
WATCHERS_MAX = 32
"""Open job streams: each is one subscription in the daemon."""
KEEP_ALIVE_S = 15.0
"""Seconds between empty lines on an idle stream; writing one shows whether the reader is gone."""
SHUTDOWN_S = 2.0
"""How long a request in progress may take to end when the site stops."""

_ALLOWED_UIDS = web.AppKey("allowed_uids", frozenset[int])
_STREAMS = web.AppKey("streams", set[asyncio.Task[Any]])
"""The tasks that serve open streams."""
_ENDED = {
    "error": {
        "what": "the stream ended",
        "why": "the agent stops, or forgot the job",
        "mend": "look with `atoll job list`",
    }
}

_log = logging.getLogger("atoll.api")


class AdminServer:
    """HTTP server on the admin socket."""

    def __init__(self, runner: web.AppRunner, path: Path, inode: int) -> None:
        """Use ``start``."""
        self._runner, self._path, self._inode = runner, path, inode

    @classmethod
    async def start(cls, path: Path, routes: Sequence[web.RouteDef]) -> Self:
        """Serve ``routes`` on a socket at ``path``.

        Raises:
            ConfigError: the socket cannot be created, or another agent answers there.
        """
        runner = web.AppRunner(
            _application(routes, frozenset({0, os.geteuid()})),
            access_log=None,
            shutdown_timeout=SHUTDOWN_S,
            handle_signals=False,
        )
        await runner.setup()
        try:
            listener, inode = unix_socket.bind(path)
            await web.SockSite(runner, listener).start()
        except BaseException:
            await runner.cleanup()
            raise
        return cls(runner, path, inode)

    async def close(self) -> None:
        """Stop listening, end open streams, remove the socket's file."""
        unix_socket.remove(self._path, self._inode)
        cancel_streams(self._runner.app)
        await self._runner.cleanup()


def _application(routes: Sequence[web.RouteDef], allowed_uids: frozenset[int]) -> web.Application:
    application = make_application(routes, [answer_errors, _guard])
    application[_ALLOWED_UIDS] = allowed_uids
    return application


def make_application(routes: Sequence[web.RouteDef], middlewares: Sequence[Middleware]) -> web.Application:
    """Return the admin API behind these middlewares, which decide who may call it."""
    application = web.Application(middlewares=middlewares, client_max_size=BODY_BYTES_MAX)
    application[_STREAMS] = set()
    application.router.add_routes(routes)
    return application


def cancel_streams(application: web.Application) -> None:
    """End the requests that would otherwise delay a stop."""
    for task in application[_STREAMS]:
        task.cancel()


@web.middleware
async def _guard(request: web.Request, handler: Handler) -> web.StreamResponse:
    _check_peer(request)
    with answering(ANYONE if request.query.get("for") == "anyone" else OPERATOR):
        return await handler(request)


@web.middleware
async def answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn every failure into the API's JSON."""
    try:
        return await handler(request)
    except AtollError as error:
        return failure(error)
    except web.HTTPRequestEntityTooLarge:
        return failure(UsageError("the request is too large", why=f"the limit is {BODY_BYTES_MAX:,} bytes"))
    except web.HTTPException as error:
        return answer(
            {
                "error": {
                    "what": f"{request.method} {request.path}: {error.reason}",
                    "why": "",
                    "mend": "the command line and the agent may be of different versions",
                }
            },
            error.status,
        )
    except ConnectionError:
        raise  # the operator hung up
    except Exception:  # noqa: BLE001 - one defect must not cost the operator the other answers
        _log.exception("admin request %s %s failed", request.method, request.path)
        return answer(
            {
                "error": {
                    "what": f"{request.method} {request.path} failed",
                    "why": "a defect in the agent; its log has the details",
                    "mend": "journalctl -u atoll",
                }
            },
            500,
        )


def _check_peer(request: web.Request) -> None:
    connection = request.get_extra_info("socket")
    if connection is None:
        raise ConnectionResetError("the operator hung up")
    if (uid := unix_socket.peer_uid(connection)) not in request.app[_ALLOWED_UIDS]:
        raise Refused(
            f"user {uid} may not administer this site",
            why="only root and the user that runs the agent may",
            mend="run the command as root (sudo)",
        )


def read_base64_list(body: Mapping[str, Any], key: str, count_max: int) -> list[bytes]:
    """Decode the list of base64 texts under ``key`` of a request's body.

    Raises:
        UsageError: it is no such list, is empty, or is longer than ``count_max``.
    """
    given = body.get(key)
    if not isinstance(given, list) or not 0 < len(given) <= count_max:
        raise UsageError(f"{key}: expected a list of 1 to {count_max}")
    try:
        return [base64.b64decode(text, validate=True) for text in given]
    except (TypeError, ValueError):
        raise UsageError(f"{key}: expected base64 text") from None


async def stream_json(request: web.Request, items: AsyncGenerator[Json]) -> web.StreamResponse:
    """Answer with one line of JSON for each item; empty lines keep the stream alive.

    Raises:
        Busy: too many streams are open.
    """
    if len(request.app[_STREAMS]) >= WATCHERS_MAX:
        raise Busy("too many open job streams", why=f"the limit is {WATCHERS_MAX}")
    with ended_at_stop(request):
        # Contexts end in reverse order: the pending step of ``items`` ends before it is closed.
        async with contextlib.aclosing(items), contextlib.aclosing(_lines(items)) as lines:
            first = await anext(items, None)  # before the headers are sent: an unknown id is a 404
            if first is None:
                return answer(_ENDED, 503)
            response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
            try:
                await response.prepare(request)
                await response.write(orjson.dumps(first) + b"\n")
                async for line in lines:
                    await response.write(line)
                await response.write_eof()
            except ConnectionError:
                _log.debug("the reader of %s is gone", request.path)
            return response


@contextlib.contextmanager
def ended_at_stop(request: web.Request) -> Iterator[None]:
    """Have ``AdminServer.close`` cancel this request, which would otherwise delay the stop."""
    streams, task = request.app.get(_STREAMS, set()), asyncio.current_task()
    assert task is not None
    streams.add(task)
    try:
        yield
    finally:
        streams.discard(task)


async def _lines(items: AsyncIterator[Json]) -> AsyncGenerator[bytes]:
    """Each item as a line; an empty line whenever ``KEEP_ALIVE_S`` pass without one."""
    following: asyncio.Future[Json | None] = asyncio.ensure_future(anext(items, None))
    try:
        while True:
            await asyncio.wait({following}, timeout=KEEP_ALIVE_S)
            if not following.done():
                yield b"\n"
                continue
            if (item := following.result()) is None:
                return
            yield orjson.dumps(item) + b"\n"
            following = asyncio.ensure_future(anext(items, None))
    finally:
        if not following.done():
            following.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await following
