"""Lets a process of this site ask models through the gateway, whatever TLS and tokens applications need."""

import asyncio
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from agent.drivers.processes.process_channel import Channel
from agent.drivers.processes.shared_memory import TENSORS_BYTES_MAX, SharedSlots
from agent.foundation.errors import Busy
from agent.logic.serving.error_responses import OK, RequestLost, TooLarge, error_message, error_of
from agent.wire.internal.calls import Caller, InternalCall, InternalReply
from agent.wire.messagepack_codec import pack, unpack

CALLS_MAX = 112
"""Further calls wait. The gateway takes 128 connections in all, and each needs three of 1,024 open files here."""
IDLE_MAX = 8
"""Unused connections that stay open. Each keeps the memory of its largest body."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A successful response."""

    body: bytes
    json_bytes: int | None
    """Length of the JSON part of a binary answer; None if all is JSON."""
    version: str
    served_by: str
    request_id: str
    run_us: int
    """0 if another site has answered."""


class GatewayClient:
    """Connects when needed, also after the gateway has restarted. Calls may overlap, and may be cancelled.

    A model is ``NAME`` or ``NAME:VERSION``. Each call raises the ``AtollError`` that belongs to its HTTP status.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[_Connection] = []
        self._places = asyncio.Semaphore(CALLS_MAX)

    async def metadata(self, model: str, caller: Caller) -> Answer:
        """As ``GET /v2/models/M``."""
        return await self._call(InternalCall("metadata", model, caller), ())

    async def infer(self, model: str, caller: Caller, header: bytes, parts: Sequence[Any] = ()) -> Answer:
        """As ``POST /v2/models/M/infer``, with JSON in ``header`` and buffers of binary tensors in ``parts``."""
        return await self._call(InternalCall("infer", model, caller, header_bytes=len(header)), (header, *parts))

    async def ask(self, model: str, caller: Caller, body: bytes, content_type: str) -> Answer:
        """As ``POST /v2/models/M/ask``."""
        return await self._call(InternalCall("ask", model, caller, content_type=content_type), (body,))

    def close(self) -> None:
        """Close the connections that no call uses."""
        while self._idle:
            self._idle.pop().close()

    async def _call(self, call: InternalCall, parts: Sequence[Any]) -> Answer:
        async with self._places:
            while self._idle and self._idle[-1].channel.is_over:
                self._idle.pop().close()
            connection = self._idle.pop() if self._idle else _Connection(self._path)
            try:
                reply, body = await connection.exchange(call, parts)
            except BaseException:
                connection.close()
                raise
        self._idle.append(connection)
        if len(self._idle) > IDLE_MAX:
            self._idle.pop(0).close()
        if reply.is_lost:
            raise RequestLost(error_message(body))
        if reply.status != OK:
            raise error_of(reply.status, error_message(body))
        return Answer(body, reply.json_bytes, reply.version, reply.served_by, reply.request_id, reply.run_us)


class _Connection:
    def __init__(self, path: Path) -> None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            connection.connect(str(path))  # a Unix socket connects at once, or fails
            self._slots = SharedSlots.create(1, TENSORS_BYTES_MAX)
        except OSError as error:
            connection.close()
            raise Busy("this site's gateway does not respond", why=error.strerror or "") from None
        self.channel = Channel(connection)
        self._unsent = [self._slots.fileno()]

    async def exchange(self, call: InternalCall, parts: Sequence[Any]) -> tuple[InternalReply, bytes]:
        views = [view for part in parts if (view := memoryview(part)).nbytes]
        if (size := sum(view.nbytes for view in views)) > TENSORS_BYTES_MAX:
            raise TooLarge(f"the request has {size} bytes", why=f"the limit is {TENSORS_BYTES_MAX}")
        with self._slots.slot(0) as slot:
            at = 0
            for view in views:
                slot[at : at + view.nbytes] = view.cast("B") if view.c_contiguous else view.tobytes()
                at += view.nbytes
            self.channel.post(pack(replace(call, body_bytes=size)), self._unsent)
            self._unsent = []
            if (frame := await self.channel.receive()) is None:
                raise Busy("this site's gateway has stopped")
            reply = unpack(InternalReply, frame[0])
            return reply, bytes(slot[: reply.body_bytes])

    def close(self) -> None:
        self.channel.close()
        self._slots.close()
