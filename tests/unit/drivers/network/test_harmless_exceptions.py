"""A connection that ends at an unlucky moment is not reported as an error; everything else is."""

import asyncio
import gc
import logging
import socket
import ssl
from typing import Any
from unittest.mock import patch

import pytest
import uvloop
from aiohttp import web

from agent.drivers.network.harmless_exceptions import handle_exception, ignore_answers_at_shutdown

CLOSED = "unable to perform operation on <TCPTransport closed=True reading=False>; the handler is closed"


@pytest.mark.parametrize(
    ("message", "error", "is_told"),
    [
        ("Fatal error on SSL protocol", RuntimeError(CLOSED), False),
        ("Fatal error on SSL protocol", RuntimeError("another"), True),
        ("Fatal error on SSL protocol", OSError(CLOSED), True),
        ("Exception in callback", RuntimeError(CLOSED), True),
        ("Future exception was never retrieved", KeyError(), True),
        ("Task exception was never retrieved", ConnectionResetError(), True),
        ("Task was destroyed but it is pending!", None, True),
    ],
)
async def test_only_a_connection_that_was_closed_under_uvloop_is_passed_over(
    message: str,
    error: Exception | None,
    is_told: bool,  # noqa: FBT001 - a table
    caplog: pytest.LogCaptureFixture,
) -> None:
    context: dict[str, Any] = {"message": message}
    if error is not None:
        context["exception"] = error
    with caplog.at_level(logging.INFO):
        handle_exception(asyncio.get_running_loop(), context)
    assert (message in caplog.text) == is_told


def test_a_call_that_is_cancelled_as_it_connects_is_no_error(caplog):
    async def connect_and_cancel(turns):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(handle_exception)
        ours, theirs = socket.socketpair()
        theirs.shutdown(socket.SHUT_WR)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        call = loop.create_task(loop.create_connection(asyncio.Protocol, sock=ours, ssl=context, server_hostname="hub"))
        for _ in range(turns):
            await asyncio.sleep(0)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        theirs.close()

    for turns in range(1, 5):
        uvloop.run(connect_and_cancel(turns))
    gc.collect(1)
    assert "Traceback" not in caplog.text


async def answer_as_the_server_gives_up(make_response):
    """Return the answer to a request that ends in the same turn of the loop as a stopping server's wait for it."""
    loop, has_begun, may_end = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

    async def handle(_):
        has_begun.set()
        await may_end.wait()
        return make_response()

    runner = web.ServerRunner(web.Server(handle), shutdown_timeout=1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    reader, writer = await asyncio.open_connection(*runner.addresses[0])
    writer.write(b"GET / HTTP/1.1\r\nHost: site\r\n\r\n")
    await has_begun.wait()
    with patch.object(loop, "time", return_value=loop.time()) as clock:
        stopping = asyncio.create_task(runner.cleanup())
        loop.call_later(0.5, may_end.set)
        for _ in range(20):  # until the server waits for the request
            await asyncio.sleep(0)
        clock.return_value += 2  # a busy machine: both timers are due when the loop goes on
        await stopping
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    return answer


async def test_an_answer_at_a_stopping_servers_last_moment_is_sent_and_is_no_error(caplog):
    ignore_answers_at_shutdown()
    assert (await answer_as_the_server_gives_up(lambda: web.Response(text="late"))).endswith(b"late")
    assert "Traceback" not in caplog.text


async def test_the_same_exception_from_a_handler_is_logged(caplog):
    ignore_answers_at_shutdown()
    await answer_as_the_server_gives_up(asyncio.Future().result)
    assert "InvalidStateError: Result is not set" in caplog.text
