"""Calls a worker that serves HTTP at a Unix socket."""

import asyncio
from pathlib import Path
from typing import Any

import aiohttp
import orjson

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Unreachable
from agent.logic.serving.error_responses import OK, error_of

TIMEOUT_S = 120.0
"""Forgetting rewrites a data set's database."""
START_S, RETRY_S = 10.0, 0.1
"""A site answers requests before its worker has started, and none of them may be lost for that."""


class WorkerClient:
    """Connects at the first call, and again after the worker has restarted."""

    def __init__(self, path: Path, worker: str, start_s: float | None = None) -> None:
        self._path, self._worker, self._start_s = path, worker, start_s
        self._session: aiohttp.ClientSession | None = None
        self._gives_up_at: float | None = None
        self._is_closed = False

    async def call(self, method: str, path: str, value: Any = None) -> Any:
        """As ``exchange``, with JSON in both directions."""
        body, _ = await self.exchange(method, path, b"" if value is None else orjson.dumps(value))
        return orjson.loads(body)

    async def exchange(self, method: str, path: str, body: bytes) -> tuple[bytes, str]:
        """Return the body of the answer and its content type.

        Raises:
            AtollError: the worker's own error, or ``Unreachable``.
        """
        self._require_open()
        if self._session is None:
            connector = aiohttp.UnixConnector(str(self._path))
            self._session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(TIMEOUT_S))
        try:
            async with await self._request(self._session, method, path, body) as response:
                content = await response.read()
        except (aiohttp.ClientError, TimeoutError):
            raise Unreachable(f"the {self._worker} does not respond", mend="try again, or see atoll status") from None
        if response.status != OK:
            told = orjson.loads(content)["error"]
            raise type(error_of(response.status, ""))(told["what"], why=told["why"], mend=told["mend"])
        return content, response.content_type

    async def _request(
        self, session: aiohttp.ClientSession, method: str, path: str, body: bytes
    ) -> aiohttp.ClientResponse:
        """Wait for a worker that is starting, but only once for one that stays away."""
        while True:
            try:
                response = await session.request(method, f"http://localhost{path}", data=body)
            except aiohttp.ClientConnectorError:  # nothing was sent
                self._gives_up_at = self._gives_up_at or monotonic_s() + (self._start_s or START_S)
                if monotonic_s() >= self._gives_up_at:
                    raise
                await asyncio.sleep(RETRY_S)
                self._require_open()
            else:
                self._gives_up_at = None
                return response

    def _require_open(self) -> None:
        """Tasks outlive this client for a moment, and any other error of theirs would cancel a restart."""
        if self._is_closed:
            raise Unreachable(f"the {self._worker} does not respond", why="the site is stopping", mend="try again")

    async def close(self) -> None:
        """Close the connections for good."""
        self._is_closed = True
        if self._session is not None:
            await self._session.close()
