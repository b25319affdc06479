"""From boxes to the rows of `atoll stream counts`, through the real tracker and the real file."""

import asyncio
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from types import SimpleNamespace

import orjson
import pytest

from agent.config.sections.maintenance import MaintenanceSection
from agent.daemon.api.data_provenance import answering, encode
from agent.features.streams.daemon import counts
from agent.features.streams.drivers.totals_store import Batch, TotalsStore
from agent.features.streams.logic.events import Tracks
from agent.features.streams.logic.totals import Quarter, Recording, Series, Totals
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sources.source import Frame
from agent.features.streams.workers.totals_writer import TotalsWriter
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import Detection, Result
from agent.logic.training.origin_policy import ANYONE, OPERATOR

LINE = [[0.5, 0], [0.5, 1]]
PART = SourceSection(lines={"front": LINE}, zones={"till": [[0.6, 0], [0.8, 0], [0.8, 1], [0.6, 1]]})
RUN, HOUR, DAY = ("visitors", "door"), 3600, "2026-06-01"
MIDNIGHT = int(datetime.fromisoformat(f"{DAY}T00:00Z").timestamp())
WALK = [*range(310, 900, 25), *[None] * 12]


class Shop:
    def __init__(self, folder):
        self.path = folder / "totals.db"
        self.store = TotalsStore(self.path)

    def add(self, by_hour, name="front", seen=(0, 48), residency=()):
        """Store entries and exits that happen on the hour."""
        quarters = {MIDNIGHT + at * HOUR: Quarter(*ways, *(900 * way for way in ways)) for at, ways in by_hour.items()}
        totals = Totals(quarters, [tuple(MIDNIGHT + hour * HOUR for hour in seen)])
        self.store.add([Batch({Series(*RUN, "line", name): totals}, residency)])

    def counts(self, zone="UTC", part=PART, now=MIDNIGHT + 200 * 24 * HOUR):
        hours = MaintenanceSection(time_zone=zone)
        settings = SimpleNamespace(
            totals_path=self.path, get_tables={SourceSection: {"door": part}}.get, maintenance=hours
        )
        return counts.Counts(settings, {RUN: part}, now)

    async def ask(self, query=(), recipient=OPERATOR, **site):
        with answering(recipient):
            return orjson.loads(encode(await self.counts(**site).answer({"until": DAY, **dict(query)})))

    async def column(self, key, query=(), name="front", **site):
        return [row[key] for row in (await self.ask(query, **site))["rows"] if row["name"] == name]

    @asynccontextmanager
    async def worker(self):
        self.writer, machine = TotalsWriter(self.path), Tracks(lines=PART.lines, zones=PART.zones)

        async def play(places, start_s=0, file="", step_s=0.2, *, can_count=True):
            recording = Recording(file.encode(), MIDNIGHT + start_s, len(places) * step_s, "dated" in file)
            for number, x in enumerate(places):
                at = start_s + number * step_s
                found = (Detection("person", 0.9, (x - 20, 200, x + 20, 300)),) if x else ()
                events = machine.step(Result(found), at, (1000, 500))
                frame = Frame(None, at, at, recording=recording if file else None, happened_at=MIDNIGHT + at)
                await self.writer.add(RUN, machine, frame, events, residency=(), step_s=step_s, can_count=can_count)

        saving = asyncio.create_task(self.writer.run())
        await asyncio.sleep(0)
        yield play
        saving.cancel()
        with suppress(asyncio.CancelledError):
            await saving


@pytest.fixture
def shop(tmp_path):
    yield (shop := Shop(tmp_path))
    shop.store.close()


@pytest.mark.parametrize(
    ("zone", "day", "hours"),
    [
        ("Europe/Berlin", "2026-03-29", 23),
        ("Europe/Berlin", "2026-10-25", 25),
        ("America/Santiago", "2026-09-06", 23),  # has no midnight
        ("America/Havana", "2026-11-01", 25),  # has two
        ("Australia/Lord_Howe", "2026-04-05", 24.5),
        ("Asia/Kathmandu", DAY, 24),
    ],
)
async def test_hours_fill_their_local_day(shop, zone, day, hours):
    for by in ("day", "hour"):
        assert sum(await shop.column("blind_s", {"until": day, "by": by}, zone=zone)) == hours * HOUR
        assert {start[:10] for start in await shop.column("start", {"until": day, "by": by}, zone=zone)} == {day}


async def test_a_quiet_hour_is_zero_and_a_blind_one_is_null(shop):
    shop.add({}, seen=(2, 2.5))
    shop.add({0: (3, 3)}, seen=(0, 1))
    assert (await shop.column("in", {"by": "hour"}))[:4] == [3, None, 0, None]


async def test_missed_exits_neither_lengthen_the_stay_nor_reach_the_next_day(shop):
    shop.add({9: (100, 0), 10: (0, 95), 25: (0, 2), 33: (7, 0)})
    query, now = {"since": DAY, "until": ""}, MIDNIGHT + 33 * HOUR + 60
    assert await shop.column("occupancy", query, now=now) == [0, 7]
    assert await shop.column("stay_s", query, now=now) == [HOUR, 60]
    assert 'name="front"} 7\n' in await shop.counts(now=now).metrics()


async def test_an_exit_before_the_first_entry_keeps_nobody_inside_until_midnight(shop):
    shop.add({8: (0, 1), 9: (1, 0), 32: (0, 1), 33: (100, 0), 34: (0, 99)})
    assert await shop.column("stay_s", {"since": DAY, "until": "2026-06-02"}) == [None, pytest.approx(HOUR, abs=10)]


async def test_todays_stay_is_unknown_if_people_may_have_left_during_a_gap(shop):
    shop.add({9: (10, 2)}, seen=(0, 9.5))
    assert await shop.column("stay_s", now=MIDNIGHT + 12 * HOUR) == [None]


@pytest.mark.parametrize(
    ("crossings", "gap", "hour", "stay_s"),
    [
        ({9: (10, 2)}, (9.1, 9.2), 12, None),
        ({9: (10, 9)}, (9.5, 48), 20, None),
        ({9: (10, 0), 17: (0, 10)}, (9.5, 16.5), 30, None),
        ({9: (10, 0), 10: (0, 10)}, (9.1, 9.2), 12, HOUR),
        ({9: (10, 0), 10: (0, 9)}, (10.1, 24), 30, HOUR),
        ({9: (10, 0)}, (1, 9), 10, HOUR),
    ],
    ids=["missed exits", "nearly all left", "others left", "short gap", "after closing", "before opening"],
)
async def test_a_gap_makes_the_stay_unknown_only_if_it_may_hide_exits(shop, crossings, gap, hour, stay_s):
    shop.add(crossings, seen=(0, gap[0]))
    shop.add({}, seen=(gap[1], 49))
    assert await shop.column("stay_s", now=MIDNIGHT + hour * HOUR) == [stay_s]


async def test_todays_stay_behind_one_of_two_doors_is_unknown(shop):
    shop.add({9: (7, 0), 10: (0, 3)})
    shop.add({10: (0, 4)}, "back")
    site = {"part": SourceSection(lines={"front": LINE, "back": LINE}), "now": MIDNIGHT + 15 * HOUR}
    assert await shop.column("stay_s", **site) == [None]
    assert await shop.column("stay_s", {"sum": "*"}, "*", **site) == [HOUR]


async def test_time_in_a_zone_is_taken_back_once_with_the_seen_time_of_a_frozen_picture(shop):
    async with shop.worker() as play:
        await play([700] * 41, 700, step_s=10)
        for _ in range(2):
            await shop.writer.mark_blind(RUN, MIDNIGHT + 800, MIDNIGHT + 1100, ["till"])
    assert [await shop.column(key, name="till") for key in ("seen_s", "spent_s")] == [[100], [80]]


async def test_a_night_shift_stays_inside_over_midnight(shop):
    shop.add({22: (8, 0), 30: (0, 8)})
    part = SourceSection(lines=PART.lines, empty_at_hour=12)
    assert await shop.column("spent_s", {"until": "2026-06-02"}, part=part) == [8 * 6 * HOUR]


async def test_the_stay_in_a_shop_with_two_doors_is_known_only_from_their_sum(shop):
    shop.add({9: (10, 0)})
    shop.add({11: (0, 10)}, "back", seen=(1, 48))
    assert await shop.column("stay_s") == [None]
    assert [await shop.column(key, {"sum": "*"}, "*") for key in ("stay_s", "blind_s")] == [[2 * HOUR], [HOUR]]


async def test_a_door_that_is_added_later_leaves_earlier_sums_complete(shop):
    shop.add({9: (10, 10)})
    site = {"part": SourceSection(lines={"front": LINE, "back": LINE}), "now": MIDNIGHT + 47 * HOUR}
    query = {"sum": "*", "since": DAY, "until": ""}
    assert await shop.column("blind_s", query, "*", **site) == [0, 23 * HOUR]
    shop.add({}, "back", seen=(30.5, 46))
    assert await shop.column("blind_s", query, "*", **site) == [0, 7.5 * HOUR]
    assert await shop.column("blind_s", query | {"by": "hour"}, "*", **site) == [0] * 30 + [1800] + [0] * 15 + [HOUR]


async def test_a_sum_is_blind_between_a_removed_door_and_its_successor(shop):
    shop.add({}, "old", seen=(1, 2))
    shop.add({}, seen=(3, 48))
    assert (await shop.column("in", {"sum": "*", "by": "hour"}, "*"))[:4] == [None, 0, None, 0]


async def test_totals_keep_the_residency_that_their_source_had(shop):
    shop.add({9: (10, 0)}, residency=["DE"])
    assert await shop.column("in", recipient=ANYONE) == []
    shop.store.keep_only(lambda residency: "DE" not in residency)
    shop.store.close()
    assert b"front" not in shop.path.read_bytes()


async def test_pages_leave_out_no_hour_and_repeat_none(shop, monkeypatch):
    monkeypatch.setattr(counts, "ROWS_MAX", 6)
    starts, since = [], "2026-10-25"
    while since:
        page = await shop.ask({"since": since, "until": "2026-10-25", "by": "hour"}, zone="Europe/Berlin")
        starts, since = starts + [row["start"] for row in page["rows"] if row["kind"] == "line"], page["next"]
    assert len(starts) == len({*starts}) == 25


@pytest.mark.parametrize("query", [{"since": "May"}, {"until": "9999-12-31"}, {"since": "2026-07-01"}, {"by": [1]}])
async def test_a_wrong_query_is_refused(shop, query):
    with pytest.raises(UsageError):
        await shop.ask(query)


async def test_expired_days_are_blind(shop):
    shop.add({9: (1, 1), 33: (2, 2)})
    shop.store.expire(1)
    assert await shop.column("in", {"since": DAY, "until": "2026-06-02"}) == [None, 2]


async def test_a_file_that_is_read_again_counts_once(shop):
    for frames in (16, 50, None):
        async with shop.worker() as play:
            await play((WALK * 2)[:frames], file="clip.mp4")
    assert await shop.column("in") == await shop.column("in", name="till") == [2]
    assert await shop.column("spent_s", name="till") == [3.2]


@pytest.mark.parametrize(
    ("file", "start_s", "visitors"),
    [("a", 500, 4), ("dated b", 100, 4), ("dated c", 107.2, 5), ("dated c", 92.8, 5), ("dated c", 112, 6), ("c", 0, 6)],
    ids=["a later copy", "read again", "overlaps the end", "overlaps the start", "inexact name", "uploaded together"],
)
async def test_what_two_files_show_counts_once(shop, file, start_s, visitors):
    async with shop.worker() as play:
        await play(WALK * 2, 0, "a")
        await play(WALK * 2, 100, "dated b")
    async with shop.worker() as play:
        await play(WALK * 2, start_s, file)
    assert await shop.column("in") == [visitors]


async def test_a_misspelt_name_and_a_camera_without_lines_are_pointed_out(shop):
    assert "only visitors" in (await shop.ask({"stream": "visitor"}))["notes"][0]
    assert "the lines are front" in (await shop.ask({"sum": "frnt"}))["notes"][0]
    assert "no line or zone" in (await shop.ask(part=SourceSection()))["notes"][0]


async def test_a_restart_is_a_gap_and_does_not_count_those_in_a_zone_again(shop):
    for start_s, places in ((0, WALK[:16]), (60, WALK[14:])):
        async with shop.worker() as play:
            await play(places, start_s)
    assert [await shop.column(key, name="till") for key in ("in", "out")] == [[1], [1]]
    assert (await shop.column("gaps"))[0][0] == [MIDNIGHT + 3, MIDNIGHT + 60]


async def test_a_still_scene_is_seen_and_a_rate_that_is_too_low_is_blind(shop):
    async with shop.worker() as play:
        await play([None] * 7, step_s=10)
        await play([None] * 7, 61, step_s=1, can_count=False)
    assert await shop.column("seen_s") == [60]


async def test_counts_wait_for_a_file_that_cannot_be_written_and_replace_a_damaged_one(shop):
    shop.path.mkdir()
    async with shop.worker() as play:
        await play(WALK)
        assert shop.writer.problems(RUN)
        shop.path.rmdir()
        shop.path.write_bytes(b"no database" * 100)
        await play(WALK, 10)
        assert not shop.writer.problems(RUN)
    assert await shop.column("in") == [2]
