"""Blobs in the admin API."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.storage.blob_maintenance import AdminBlobs
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import StoreFault
from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER
from agent.logic.distribution.retention import BlobUse
from agent.logic.site.site_events_and_effects import BlobsFull, CollectRequested


class Keeping:
    """In the place of ``site.blob_garbage_collection.Keeping``."""

    def __init__(self) -> None:
        self.named: dict[Digest, list[tuple[str, BlobUse]]] = {}
        self.due: dict[Digest, float] = {}

    def references(self) -> dict[Digest, list[tuple[str, BlobUse]]]:
        return self.named

    def removal_at(self, digest: Digest) -> float:
        return self.due.get(digest, NEVER)


class Desk:
    """The admin operations, the store they read, and what they have fed."""

    def __init__(self, folder: Path) -> None:
        self.blob_retention, self.fed = Keeping(), list[object]()
        self.labels: dict[Digest, tuple[str, ...]] = {}
        site = SimpleNamespace(blob_retention=self.blob_retention, labels=self.labels)
        self.store = BlobStore(folder / "blobs", reserve_bytes=1, bytes_max=1000)
        self.answers: dict[int, asyncio.Future[tuple[str, ...]]] = {}
        driver = SimpleNamespace(site=site, feed=self.fed.append)
        effect_runner = SimpleNamespace(expect=self.expect)
        self.admin = AdminBlobs(cast("Driver", driver), cast("EffectRunner", effect_runner), self.store)

    def expect(self) -> Any:
        self.answers[7] = asyncio.get_running_loop().create_future()
        return 7, self.answers[7]


async def test_each_blob_says_what_names_it_and_when_it_goes(tmp_path: Path) -> None:
    found = Desk(tmp_path)
    assert (await found.admin.blobs())["blobs"] == []
    named, nobodys = await found.store.put_bytes(b"named"), await found.store.put_bytes(b"nobodys")
    part = await found.store.put_bytes(b"part")
    found.store.demote(part)
    found.blob_retention.named = {named: [("model m:2", BlobUse.NAMED), ("model m:1, ready here", BlobUse.WANTED)]}
    found.blob_retention.due = {nobodys: monotonic_s() + 50.0}
    found.labels[named] = ("DE",)
    told = await found.admin.blobs()
    rows = {row["digest"]: row for row in told["blobs"]}
    assert rows[named.hex()] == {
        "digest": named.hex(),
        "bytes": 5,
        "state": "whole",
        "standing": "wanted",
        "names": ["model m:1, ready here", "model m:2"],
        "residency": ["DE"],
        "goes_in_s": None,
    }
    assert rows[nobodys.hex()]["standing"] == "unnamed"
    assert rows[nobodys.hex()]["goes_in_s"] in (49, 50)
    assert rows[part.hex()]["state"] == "partial"
    assert (told["used_bytes"], told["bytes_max"], told["reserve_bytes"]) == (16, 1000, 1)
    assert told["free_bytes"] > 0


async def test_collecting_is_asked_of_the_machine(tmp_path: Path) -> None:
    found = Desk(tmp_path)
    collecting = asyncio.create_task(found.admin.collect())
    await asyncio.sleep(0)
    assert found.fed == [CollectRequested(7)]
    found.answers[7].set_result(("ab",))
    assert await collecting == ["ab"]


async def test_the_machine_hears_of_a_full_disk(tmp_path: Path) -> None:
    found = Desk(tmp_path)
    await found.store.put_bytes(bytes(500))
    with pytest.raises(StoreFault):
        await found.store.put_bytes(bytes(501))
    await asyncio.sleep(0)
    assert found.fed == [BlobsFull()]


async def test_collecting_spares_only_the_uploads_of_commands_that_still_run(tmp_path, monkeypatch):
    ended = await asyncio.create_subprocess_exec("true")
    await ended.wait()
    monkeypatch.setattr("agent.daemon.storage.blob_maintenance.peer_pid", Mock(side_effect=[ended.pid, os.getpid()]))
    admin, application = Desk(tmp_path).admin, web.Application()
    admin.collect = AsyncMock(return_value=[])
    application.add_routes(admin.routes())
    async with TestClient(TestServer(application), raise_for_status=True) as client:
        await client.post("/1/blobs", data=b"abandoned")
        stored = await (await client.post("/1/blobs", data=b"being pushed")).json()
        await client.post("/1/blobs/collect")
    admin.collect.assert_awaited_once_with({bytes.fromhex(stored["digest"])})
