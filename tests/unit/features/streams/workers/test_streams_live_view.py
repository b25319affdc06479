"""Snapshots need consent, belong to their event, and go when their time, room or consent ends."""

import asyncio
import io
import json
import os
from base64 import b64decode
from dataclasses import replace
from unittest.mock import AsyncMock

import numpy as np
import pytest
from PIL import Image

from agent.config.sections.people import SnapshotsSection
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.drivers.system.clock import wall_s
from agent.features.streams.daemon.snapshot_files import sweep_snapshots
from agent.features.streams.logic.previews import SMALL, preview
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.live_view import EVENTS_SHOWN, LiveView
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.sources.source import Frame

DOOR = SourceSection("/door", lines={"entrance": [[0.5, 0], [0.5, 1]]}, residency=("DE",))
WIDENED = {"door": replace(DOOR, residency=())}


class Shop:
    def __init__(self, folder):
        sources, consent = {"door": DOOR, "yard": DOOR}, SnapshotsSection(("door",), keep_hours=1, disk_mib=1)
        self.settings = SiteSettings(site=SiteSection(state_dir=folder), sources=sources, snapshots=consent)
        self.delivery = Delivery(self.settings.streams_dir, "shop", AsyncMock(), 1 << 20)
        self.pictures = LiveView(self.settings, self.delivery)

    async def see(self, shade, source="door", **event):
        events = [{"source": source, "at": shade, "track": 1, **(event or {"line": "entrance"})}]
        await self.delivery.add("visitors", "", events, DOOR.residency)
        await self.pictures.keep_snapshots(
            "visitors", Frame(np.full((8, 8, 3), shade, np.uint8), 0, 0, happened_at=shade), events
        )

    async def events(self, source="door", before=None):
        return await self.pictures.latest_events("visitors", source, before)

    def files(self):
        return sorted(self.settings.snapshots_dir.glob("*/*"))


@pytest.fixture
async def shop(tmp_path):
    shop = Shop(tmp_path)
    delivering = asyncio.create_task(shop.delivery.run())
    yield shop
    delivering.cancel()
    await asyncio.wait([delivering])


async def test_only_listed_events_of_sources_with_consent_keep_their_frame(shop):
    await shop.see(10)
    await shop.see(200)
    await shop.see(50, "yard")
    await shop.see(60, event="entered")
    await shop.see(70, at=10, zone="till")
    assert len(shop.files()) == 2
    for event, shade in zip(await shop.events(), (10, 200, 10), strict=True):
        jpeg = b64decode(await shop.pictures.snapshot("visitors", "door", event["id"]))
        assert Image.open(io.BytesIO(jpeg)).getpixel((0, 0))[0] == pytest.approx(shade, abs=2)
        assert await shop.pictures.snapshot("visitors", "yard", event["id"]) is None
    for event in await shop.events():
        shop.pictures.forget(event)
    assert shop.files() == []


async def test_the_json_of_an_event_has_its_whole_answer_but_no_name_of_a_file(shop):
    await shop.see(10, line="entrance", file="ada.mp4", answer=[*range(100)])
    (event,) = await shop.events()
    assert json.loads(event["json"])["answer"] == [*range(100)]
    assert "ada" not in str(event)


@pytest.mark.parametrize(("age_s", "is_kept"), [(3000, True), (3700, False), (-3000, False)])
async def test_an_expired_snapshot_is_hidden_at_once_and_then_deleted(shop, age_s, is_kept):
    await shop.see(10)
    os.utime(*shop.files(), (wall_s() - age_s,) * 2)
    assert [event["has_snapshot"] for event in await shop.events()] == [is_kept]
    sweep_snapshots(shop.settings, wall_s())
    assert len(shop.files()) == is_kept


@pytest.mark.parametrize("change", [{"snapshots": SnapshotsSection()}, {"sources": {}}, {"sources": WIDENED}])
async def test_snapshots_end_with_the_terms_under_which_they_were_taken(shop, change):
    await shop.see(10)
    sweep_snapshots(replace(shop.settings, **change), wall_s())
    assert shop.files() == []


async def test_the_oldest_snapshots_make_room(shop):
    for shade in range(3):
        await shop.see(shade)
    for age_s, file in enumerate(files := shop.files()):
        os.truncate(file, 400_000)
        os.utime(file, (wall_s() - age_s,) * 2)
    sweep_snapshots(shop.settings, wall_s())
    assert shop.files() == files[:2]


async def test_events_come_in_pages_and_keep_their_residency(shop):
    for shade in range(EVENTS_SHOWN + 2):
        await shop.see(shade)
    await shop.delivery.add("visitors", "", [{"source": "door", "at": 99, "event": "status"}], DOOR.residency)
    assert [event["at"] for event in await shop.events(before=(await shop.events())[-1]["id"])] == [1, 0]
    shop.pictures.settings = replace(shop.settings, sources=WIDENED)
    assert await shop.events() == []


def test_even_noise_fits_into_a_small_preview():
    noise = np.random.default_rng(0).integers(0, 256, (480, 640, 3), np.uint8)
    assert len(preview(Image.fromarray(noise), SMALL)) <= SMALL.bytes_max
