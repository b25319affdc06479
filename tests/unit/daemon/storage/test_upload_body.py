"""Uploads that are read from the socket itself, sent by the standard library's client."""

import asyncio
import contextlib
import http.client
import os
import socket

import pytest
from aiohttp import web

from agent.daemon.storage import upload_body
from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import AtollError
from agent.logic.distribution.manifest import digest_of_data
from tests.unit.virtual_time import until

DATA = os.urandom(3_000_001)


@pytest.fixture
async def server(tmp_path, monkeypatch):
    monkeypatch.setattr(upload_body, "DIRECT_BYTES_MIN", 1000)
    store, errors = BlobStore(tmp_path / "blobs", bytes_max=len(DATA)), []

    async def upload(request):
        await asyncio.sleep(0.01)  # aiohttp reads ahead meanwhile
        try:
            async with contextlib.aclosing(upload_body.read_upload(request, request.content_length)) as body:
                return web.Response(body=await store.put_stream(body))
        except AtollError as error:
            errors.append(error)
            return web.Response(status=400, text=error.what)

    application = web.Application()
    application.router.add_post("/", upload)
    await (runner := web.AppRunner(application, shutdown_timeout=0.1)).setup()
    await web.UnixSite(runner, str(tmp_path / "s")).start()
    yield store, errors
    await runner.cleanup()


def post(path, data, size):
    with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(30)
        connection.sock.connect(str(path / "s"))
        connection.request("POST", "/", data, {"Content-Length": str(size)})
        return connection.getresponse().read() if size == len(data) else None


@pytest.mark.parametrize("size", [999, 5000, len(DATA)])
async def test_all_bytes_are_stored_however_many_aiohttp_has_read(server, tmp_path, size):
    digest = await asyncio.to_thread(post, tmp_path, DATA[:size], size)
    assert digest == digest_of_data(DATA[:size])
    assert server[0].path(digest).read_bytes() == DATA[:size]


async def test_an_upload_that_breaks_off_leaves_nothing(server, tmp_path):
    store, errors = server
    await asyncio.to_thread(post, tmp_path, DATA[:-1], len(DATA))
    await until(lambda: errors)
    assert "broke off" in str(errors[0])
    assert (store.list(), store.room.used_bytes) == ([], 0)


@pytest.mark.usefixtures("server")
async def test_a_client_that_is_refused_midway_gets_the_reason(tmp_path):
    assert await asyncio.to_thread(post, tmp_path, 3 * DATA, 3 * len(DATA)) == b"the quota for blobs is used up"
