"""A stream on a watched folder, with the real decoder and tracker, and a model that finds what is bright."""

import asyncio
import contextlib
import itertools
import os
from datetime import UTC, datetime

import av
import numpy as np
import pytest
from PIL import Image

from agent.config.sections.maintenance import MaintenanceSection
from agent.config.settings import SiteSettings
from agent.drivers.processes.gateway_client import Answer
from agent.features.streams.daemon.supervisor import _sections
from agent.features.streams.drivers.totals_store import existing_totals
from agent.features.streams.logic.stream_messages import StreamWorkerSettings
from agent.features.streams.logic.totals import Series
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers import stream_run
from agent.features.streams.workers.sources import folder
from agent.features.streams.workers.stream_model import InputRejected
from agent.features.streams.workers.stream_worker import _site_settings
from agent.features.streams.workers.totals_writer import TotalsWriter
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_answers import Detection, Result
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.wire.documents.stream import Stream
from tests.unit.virtual_time import until

pytestmark = pytest.mark.process
NOON = datetime(2024, 5, 1, 12, tzinfo=UTC).timestamp()
WALK = range(-32, 448, 8)
"""Twelve seconds, with the crossing in the third."""


class Model(stream_run.StreamModel):
    classes = "person"

    async def signature(self, _caller):
        image = TensorSpec("image", DATATYPES["UINT8"], (96, 160, 3))
        boxes = TensorSpec("boxes", DATATYPES["FP32"], (FREE, 6))
        return Signature("m", "1", (image,), (boxes,), notes=(("labels", self.classes),))

    async def ask(self, caller, request_for):
        pixels = np.frombuffer(request_for(await self.signature(caller)).parts[0], np.uint8).reshape(96, 160, 3)
        bright = np.flatnonzero(pixels[48, :, 1] > 170).tolist()
        boxes = (Detection("person", 0.9, (bright[0], 24, bright[-1] + 1, 72)),) if bright else ()
        result = Result(boxes) if self.name == "detector" else Result(label="full" if boxes else "empty")
        return result, Answer(b"", None, "1", "", "", 0)


def picture(x):
    pixels = np.full((96, 160, 3), 80, np.uint8)
    pixels[24:72, max(x, 0) : max(x + 24, 0)] = 240
    return pixels


def film(path, places, **metadata):
    with av.open(str(path), "w") as file:
        file.metadata.update(metadata)
        video = file.add_stream("h264", 5, {"preset": "ultrafast", "g": "5"}, width=160, height=96)
        for x in places:
            file.mux(video.encode(av.VideoFrame.from_ndarray(picture(x))))
        file.mux(video.encode())
    return path


class Shop:
    def __init__(self, home):
        self.home, self.events, self.uploads = home, [], home / "uploads"
        self.uploads.mkdir()

    async def add(self, _stream, _sink, events, _label):
        self.events += events

    def seconds(self, kind):
        return [event["at"] - NOON for event in self.events if event["event"] == kind]

    async def finished(self, path):
        file = path.stat().st_mtime_ns, path.name.encode(), path.stat().st_size
        await until(lambda: file in folder._Finished(str(self.home / "state")).seen_at, limit_s=120)

    @contextlib.asynccontextmanager
    async def running(self, model="detector", events="tracks", classes=(), **keys):
        part = SourceSection(str(self.uploads), lines={"door": [[0.5, 0], [0.5, 1]]}, **keys)
        stream = Stream("stream", "s", "door", model, events=events, classes=classes)
        run = stream_run.StreamRun(stream, part, part.spec("door", state_file=str(self.home / "state")), None, self)
        run.configure(stream, part, 1.0)
        task = asyncio.create_task(run.run())
        try:
            yield run
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "POLL_S", 0.05)
    monkeypatch.setattr(folder, "VIDEO_SETTLE_S", 0.05)
    monkeypatch.setattr(stream_run, "StreamModel", Model)
    return Shop(tmp_path)


async def test_a_video_that_grows_across_a_restart_and_is_moved_and_touched_counts_each_walker_once(shop):
    whole = film(shop.home / "whole.ts", [*WALK] * 3)
    with av.open(str(whole)) as video:
        starts = [packet.pos for packet in video.demux()]
    path = shop.uploads / "door-20240501T120000Z.ts"
    for ends in ((starts[13], starts[73]), (starts[138], None)):  # twice on the line, and once just behind it
        async with shop.running():
            for end in ends:
                path.write_bytes(whole.read_bytes()[:end])
                await shop.finished(path)
    async with shop.running():
        await shop.finished(path := path.rename(shop.uploads / "done.ts"))
        path.touch()
        await shop.finished(path)
    assert shop.seconds("crossed") == pytest.approx([3, 15, 27], abs=0.5)
    assert len(shop.seconds("entered")) == len(shop.seconds("left")) == 3


def fail_on(monkeypatch, is_failing):
    """Let the model fail on the frames whose number, counted over all calls, meets a condition."""
    ask, numbers = Model.ask, itertools.count()

    async def ask_or_fail(model, caller, request_for):
        if is_failing(next(numbers)):
            raise InputRejected("division by zero")
        return await ask(model, caller, request_for)

    monkeypatch.setattr(Model, "ask", ask_or_fail)


async def test_files_on_which_the_model_has_failed_are_read_again_after_a_repair_and_a_restart(shop, monkeypatch):
    video = film(shop.uploads / "door-20240501T120000Z.mp4", [*WALK] * 2)
    with monkeypatch.context() as patch:
        fail_on(patch, lambda _: shop.seconds("left"))
        async with shop.running() as run:
            await shop.finished(video)
            assert {problem.code for problem in run.status().problems} == {"stream-input", "stream-retry"}
    video.rename(shop.uploads / "moved.mp4")
    async with shop.running() as run:
        await until(lambda: len(shop.seconds("crossed")) > 1 and not run.source.retries, limit_s=120)
        assert run.status().state == "running"
    assert shop.seconds("crossed") == pytest.approx([3, 15], abs=0.5)


async def test_failures_in_the_middle_of_a_video_are_a_gap(shop, monkeypatch):
    fail_on(monkeypatch, lambda number: 5 <= number < 10)
    async with shop.running() as run:
        await shop.finished(film(shop.uploads / "door.mp4", WALK))
        assert [(problem.code, problem.private[:9]) for problem in run.status().problems] == [
            ("stream-gap", "5 between")
        ]


async def test_the_rest_of_a_stalled_upload_is_not_dated_into_the_future(shop):
    whole, path = film(shop.home / "whole.mkv", [*WALK] * 2).read_bytes(), shop.uploads / "clip.mkv"
    async with shop.running():
        for end in (len(whole) // 2, None):
            (part := shop.home / "part").write_bytes(whole[:end])
            os.utime(part, (NOON, NOON))
            await shop.finished(part.replace(path))
    assert shop.seconds("crossed")[1:] == pytest.approx([-9], abs=0.5)


async def test_late_clips_of_one_name_keep_their_times_and_their_own_tracks(shop):
    path = shop.uploads / "latest.mp4"
    async with shop.running():
        await shop.finished(film(path, WALK[:12], creation_time="2024-05-01T13:00:00Z"))  # ends before the line
        os.utime(film(path, [*WALK[15:], *WALK]), (NOON + 21, NOON + 21))  # begins behind it
        await shop.finished(path)
    assert shop.seconds("crossed") == pytest.approx([12], abs=0.5)
    assert max(shop.seconds("left")) == pytest.approx(3602, abs=0.5)


async def test_clips_that_were_uploaded_out_of_order_count_once_also_without_the_list_of_finished_files(shop):
    last = film(shop.uploads / "20240501T120003Z.mp4", WALK[13:])
    film(shop.uploads / "20240501T120000Z.mp4", WALK[:13])  # ends on the line
    for _ in range(2):
        async with shop.running() as run:
            run.totals = TotalsWriter(shop.home / "totals.db")
            saving = asyncio.create_task(run.totals.run())
            await shop.finished(last)
        saving.cancel()
        await asyncio.wait([saving])
        (shop.home / "state").unlink()
    assert [event.get("repeated") for event in shop.events if "line" in event] == [None, True]


async def test_clips_that_are_read_after_their_successors_count_those_on_the_line_at_their_ends(shop):
    places = [-99] * 47 + [*WALK] * 4
    async with shop.running() as run:
        run.totals = TotalsWriter(shop.home / "totals.db")
        saving = asyncio.create_task(run.totals.run())
        for clip in (4, 0, 2, 1, 3):
            await shop.finished(film(shop.uploads / f"20240501T1200{12 * clip:02}Z.mp4", places[60 * clip :][:60]))
    saving.cancel()
    await asyncio.wait([saving])
    assert sorted(shop.seconds("crossed")) == pytest.approx([12.4, 24.4, 36.4, 48.4], abs=0.5)
    with existing_totals(shop.home / "totals.db") as store:
        quarter = store.read(Series("s", "door", "line", "door"), NOON, NOON + 900).quarters[NOON]
    assert quarter.entered + quarter.exited == 4


async def test_the_hour_that_the_end_of_summer_time_repeats_is_told_by_the_last_change(shop):
    first = datetime(2024, 10, 27, 0, 30, tzinfo=UTC).timestamp()
    async with shop.running(time_zone="Europe/Berlin") as run:
        for number, changed_at in enumerate((first + 15, first + 3615, first + 86_400)):
            assert not run.status().problems
            os.utime(path := film(shop.home / "part.mp4", WALK[number:]), (changed_at, changed_at))
            await shop.finished(path.replace(shop.uploads / "20241027-023000.mp4"))
        assert "summer time" in str(run.status().problems)
    assert [NOON + at - first for at in shop.seconds("crossed")] == pytest.approx([3, 3603, 3603], abs=1)


async def test_a_frozen_picture_is_blind_from_the_freeze_on(shop):
    async with shop.running() as run:
        run.totals = TotalsWriter(shop.home / "totals.db")
        saving = asyncio.create_task(run.totals.run())
        await shop.finished(film(shop.uploads / "20240501T120000Z.mp4", [*WALK, *[-99] * 1700]))
        assert "frozen" in str(run.status().problems)
    saving.cancel()
    await asyncio.wait([saving])
    with existing_totals(shop.home / "totals.db") as store:
        ((since, until),) = store.read(Series("s", "door", "line", "door"), NOON, NOON + 900).seen
    assert 4 < until - since < 25


async def test_standing_still_from_one_clip_to_the_next_does_not_shorten_the_stay(shop):
    film(shop.uploads / "20240501T120000Z.mp4", [20] * 28)
    async with shop.running():
        await shop.finished(film(shop.uploads / "20240501T120006Z.mp4", [20] * 3 + [-99] * 60))
    assert [event["seconds"] for event in shop.events if event["event"] == "left"] == pytest.approx([6], abs=0.5)


async def test_the_still_end_of_the_last_clip_is_seen(shop):
    async with shop.running() as run:
        run.totals = TotalsWriter(shop.home / "totals.db")
        saving = asyncio.create_task(run.totals.run())
        await shop.finished(film(shop.uploads / "20240501T120000Z.mp4", [-99] * 60))
    saving.cancel()
    await asyncio.wait([saving])
    with existing_totals(shop.home / "totals.db") as store:
        ((since, ended_at),) = store.read(Series("s", "door", "line", "door"), NOON, NOON + 900).seen
    assert ended_at - since == pytest.approx(12, abs=0.3)


async def test_a_folder_without_new_files_is_reported_also_after_a_restart(shop):
    os.utime(path := film(shop.uploads / "old.mp4", WALK), (NOON, NOON))
    async with shop.running() as run:
        await shop.finished(path)
        assert not run.status().problems
    path.unlink()
    async with shop.running(silent_after_s=3600) as run:
        await until(lambda: "no new files" in str(run.status().problems))
        await shop.finished(film(shop.uploads / "new.mp4", WALK))
        assert not run.status().problems


async def test_a_wrong_clock_and_a_truncated_clip_are_reported_until_a_good_one_arrives(shop):
    async with shop.running() as run:
        await shop.finished(path := film(shop.uploads / "20000101-000100.mp4", WALK[:5]))
        assert "impossible time" in str(run.status().problems)
        os.truncate(path, 200)
        await shop.finished(path)
        assert "cannot be decoded" in str(run.status().problems)
        await shop.finished(film(shop.uploads / "good.mp4", WALK[:5]))
        assert not run.status().problems


def test_the_time_in_a_name_is_that_of_the_site(tmp_path):
    settings = SiteSettings(
        sources={"door": SourceSection("/clips")}, maintenance=MaintenanceSection(time_zone="Asia/Tokyo")
    )
    settings = _site_settings(StreamWorkerSettings("shop", _sections(settings, DrawnShapes(tmp_path)), ()))
    assert folder._File(0, b"20240501-210000.mp4", 1).stated_at(stream_run.source_spec("s", "door", settings)) == NOON


async def test_files_wait_while_a_new_version_lacks_the_class(shop, monkeypatch):
    async with shop.running(classes=("person",)) as run:
        await until(lambda: run.can_count)
        monkeypatch.setattr(Model, "classes", "pedestrian")
        path = film(shop.uploads / "clip.mp4", WALK)
        await until(lambda: "has no class 'person'" in str(run.status().problems))
        assert not run.can_count
        monkeypatch.setattr(Model, "classes", "person")
        await shop.finished(path)
    assert len(shop.seconds("crossed")) == 1


async def test_a_classifier_judges_each_zone_of_a_photo_at_the_time_of_its_taking(shop):
    (exif := Image.Exif())[0x8769] = {0x9003: "2024:05:01 14:00:00"}
    Image.fromarray(picture(10)).save(path := shop.uploads / "shelf.jpg", exif=exif)
    zones = {"left": [[0, 0], [0.5, 0], [0.5, 1], [0, 1]], "wedge": [[0, 0], [1, 0], [1, 1]]}
    async with shop.running("classifier", "changes", zones=zones, time_zone="Europe/Berlin"):
        await shop.finished(path)
    answers = [(event.get("zone"), event["answer"], event["at"]) for event in shop.events]
    assert answers == [(None, "full", NOON), ("left", "full", NOON), ("wedge", "empty", NOON)]
