"""Late and one-sided feedback, and the requests that are kept for it."""

import io
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from PIL import Image

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.feedback import take_feedback
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.logged_periods import LoggedPeriod, remember_periods
from agent.features.learning.workers.pending_feedback import RecentRequests, hold_recent, settle, wait_on_disk
from agent.features.learning.workers.sample_routes import SampleRoutes
from agent.foundation.errors import NotFound, UsageError
from agent.wire.internal.collected_data import CollectionTerms
from agent.wire.origin import Origin
from tests.unit.features.learning.workers.test_collector import TENSORS, picture, rows, written


class Site:
    def __init__(self, folder, **terms):
        self.collector = Collector(CollectionTerms("d", "m", **{"samples_per_day": 0} | terms), folder)
        if self.collector.terms.feedback_days:  # the next start finds the former limits there
            self.collector.note_terms("")
        self.store, self.recent = self.collector.store, RecentRequests()

    async def ask(self, name, *numbers, day=0):
        seen = [replace(row, at=row.at + day * DAY_S) for row in rows(*numbers, name=name)]
        await self.collector.observe(seen, TENSORS)
        if self.collector.waiting:
            wait_on_disk(self.collector, [await self.collector.prepared(row, "feedback") for row in seen])
        else:
            self.recent.add(seen)
        return seen[0].request

    async def read(self, device, at, *window):
        seen = rows(*window, name=f"{device}-{at}")
        request = replace(seen[0].request, source="pumps", device=device, measured_at=at)
        seen = [replace(row, request=request) for row in seen]
        await self.collector.observe(seen, TENSORS)
        chosen = self.collector.choose_waiting(seen)
        wait_on_disk(self.collector, [await self.collector.prepared(row, "feedback") for row in chosen])

    async def report(self, name, *labels):
        return await take_feedback(self.collector, self.recent, "app", {"id": name, "labels": [*labels]})

    async def forget(self, **conditions):
        application = web.Application()
        application.add_routes(SampleRoutes({"d": self.collector}, self.recent).routes())
        async with TestClient(TestServer(application)) as client:
            assert (await client.post("/1/samples/d/forget", json=conditions)).status == 200

    def labels(self, day=0):
        settle(self.collector, wall_s() + day * DAY_S)
        return {row["x_0"]: row["label"] for row in written(self.collector)}

    def has(self, content):
        return any(content in file.read_bytes() for file in self.store.folder.rglob("*") if file.is_file())


async def test_a_request_waits_through_a_restart_until_its_time_is_up(tmp_path):
    request = await Site(tmp_path, feedback_days=7).ask("a", 1, 2)
    site = Site(tmp_path, feedback_days=7)
    assert site.labels(6) == {}
    await site.report("a", "no", None)
    assert site.labels(8) == {1: "no"}
    assert [*map(site.store.request_of, site.store.samples())] == [replace(request, answer=b"")]
    assert site.collector.waiting.bytes == 0
    with pytest.raises(NotFound, match="7 days"):
        await site.report("a", None, "no")


@pytest.mark.parametrize("lowered", [{"feedback_days": 0}, {"feedback_days": 3}, {"disk_mib": 1}])
@pytest.mark.parametrize("is_restarted", [False, True])
async def test_lowered_limits_delete_no_waiting_request_until_its_former_time_is_up(tmp_path, lowered, is_restarted):
    site = Site(tmp_path, feedback_days=30)
    await site.ask("a", *range(1000), day=-10)
    if not is_restarted:
        site.collector.configure(replace(site.collector.terms, **lowered), (), ())
        site.labels()
    site = Site(tmp_path, **{"feedback_days": 30} | lowered)
    site.labels(19)
    assert (site.collector.waiting.count, [*site.collector.problems]) == (1000, ["former limits"])
    assert await site.report("a", "no", *[None] * 999) == 1
    site.labels(21)
    site.labels(21)
    assert (site.collector.waiting or site.store).count == (0 if site.collector.terms.feedback_days else 1)
    assert "former limits" not in site.collector.problems


@pytest.mark.parametrize("delete_waiting", [False, True])
async def test_requests_in_memory_wait_through_a_restart_for_the_rest_of_their_hour(tmp_path, delete_waiting):
    site = Site(tmp_path, delete_waiting=delete_waiting)
    await site.ask("old", 1, day=-50 / 1440)
    await site.ask("new", *range(2, 602))
    await hold_recent(site.collector, site.recent)

    site = Site(tmp_path, delete_waiting=delete_waiting)
    site.labels(20 / 1440)
    assert site.collector.problems == {}
    with pytest.raises(NotFound, match="an hour"):
        await site.report("old", "no")
    assert await site.report("new", "no", *[None] * 598, "yes") == 2
    site.labels(61 / 1440)
    assert site.labels(61 / 1440) == {2: "no", 601: "yes"}
    assert site.collector.waiting is None


async def test_requests_after_a_change_get_the_lower_limit_and_a_confirmation_applies_it_to_all(tmp_path):
    await Site(tmp_path, feedback_days=30).ask("before", 1, day=-1)
    site = Site(tmp_path, feedback_days=3)
    await site.ask("after", 2, day=1)
    site.labels(5)
    assert [row.request for row in site.collector.waiting.samples()] == ["before"]
    site = Site(tmp_path, feedback_days=3, delete_waiting=True)
    site.labels(5)
    assert (site.collector.waiting.count, site.collector.problems) == (0, {})


@pytest.mark.parametrize(("samples_max", "settled"), [(10, 4), (3, 0)])
async def test_with_silence_a_shorter_wait_applies_at_once_only_if_all_fit_as_samples(tmp_path, samples_max, settled):
    await Site(tmp_path, feedback_days=30, silence="yes").ask("a", 1, 2, 3, 4, day=-10)
    site = Site(tmp_path, feedback_days=3, silence="yes", samples_max=samples_max)
    assert (len(site.labels()), site.collector.waiting.count) == (settled, 4 - settled)


async def labelled_site(folder):
    site = Site(folder)
    await site.ask("a", *range(1200))
    await site.report("a", *["no"] * 1200)
    return site


@pytest.mark.parametrize("lowered", [{"samples_max": 10}, {"disk_mib": 1}])
async def test_a_lowered_size_deletes_labelled_samples_only_after_a_week(tmp_path, lowered):
    site = await labelled_site(tmp_path)
    site.collector.note_terms("")
    site.collector.configure(replace(site.collector.terms, **lowered), (), ())
    site.collector.note_terms("")
    site = Site(tmp_path, **lowered)
    site.collector.tidy(wall_s() + 6.5 * DAY_S)
    assert (site.store.count, "in 1 day;" in site.collector.problems["former size"]) == (1200, True)
    site.collector.tidy(wall_s() + 7 * DAY_S)
    assert (site.store.count < 1200, site.collector.problems) == (True, {})


@pytest.mark.parametrize(("then", "count"), [({"samples_max": 10, "delete_waiting": True}, 10), ({}, 1200)])
async def test_a_size_that_was_lowered_during_the_upgrade_can_be_confirmed_or_undone(tmp_path, then, count):
    await labelled_site(tmp_path)  # like 0.4, it has not stored its limits
    site = Site(tmp_path, samples_max=10)
    site.collector.tidy(wall_s())
    assert (site.store.count, site.collector.size_limits[0]) == (1200, 2400)
    site.collector.configure(CollectionTerms("d", "m", **then), (), ())
    site.collector.tidy(wall_s())
    assert (site.store.count, site.collector.problems) == (count, {})


async def test_a_check_finds_a_request_of_its_own_application_and_labels_nothing(tmp_path):
    site = Site(tmp_path, feedback_days=7)
    await site.ask("a", 1)
    check = {"id": "a", "is_check": True}
    assert await take_feedback(site.collector, site.recent, "app", check) == 0
    with pytest.raises(NotFound):
        await take_feedback(site.collector, site.recent, "other", check)
    with pytest.raises(UsageError):
        await take_feedback(site.collector, site.recent, "app", check | {"label": "no"})
    assert site.labels(8) == {}


async def test_reports_count_only_together_with_the_silent_requests_of_their_time(tmp_path):
    site = Site(tmp_path, feedback_days=30, silence="yes", samples_per_day=100_000)
    await site.ask("a", 1, 2, 3, 4)
    for sample in site.store.samples():
        if sample.row > 1:
            site.store.set_label(sample.id, "no", "person" if sample.row == 2 else "model", wall_s())
    await site.report("a", "no", None, None, None)
    assert site.labels(29) == {3: "no", 4: "no"}
    assert site.labels(31) == {1: "no", 2: "yes", 3: "no", 4: "yes"}
    await site.report("a", None, "no", None, None)
    assert site.labels(32)[2] == "no"


async def test_a_misspelt_silence_is_reported_at_once_and_a_confirmed_withdrawal_deletes_the_requests(tmp_path):
    site = Site(tmp_path, feedback_days=30, silence="yess")
    await site.ask("a", 7_000_001)
    assert (site.labels(1), [*site.collector.problems], site.has(b"7000001")) == ({}, ["silence"], True)
    Site(tmp_path, delete_waiting=True).labels()
    assert not site.has(b"7000001")


async def test_requests_and_their_reports_wait_until_a_misspelt_silence_is_corrected(tmp_path):
    site = Site(tmp_path, feedback_days=30, silence="yess")
    await site.ask("a", 1, 2)
    await site.report("a", "no", None)
    assert (site.labels(40), [*site.collector.problems]) == ({}, ["silence"])
    assert Site(tmp_path, feedback_days=30, silence="yes").labels(40) == {1: "no", 2: "yes"}


async def test_silence_does_not_count_once_flagged_requests_are_blocked(tmp_path):
    site = Site(tmp_path, feedback_days=30, silence="no")  # the model flags every request as "yes"
    await site.ask("reviewed", *range(60))
    await site.report("reviewed", *["yes", None] * 30)
    await site.ask("blocked", *range(60, 120), day=1)
    assert sorted(site.labels(32)) == [*range(60)]
    site = Site(tmp_path, feedback_days=30, silence="no")
    assert "blocked" in site.collector.bias()
    assert len(Site(tmp_path, feedback_days=30, silence="no", random_feedback=True).labels()) == 120
    await site.report("blocked", *["yes"] * 60)
    assert (len(site.labels()), site.collector.bias()) == (120, "")


async def test_answers_that_are_none_of_the_listed_classes_are_reported(tmp_path):
    site = Site(tmp_path, classes=("ok", "fraud"))
    await site.ask("a", 1)
    assert (site.labels(), [*site.collector.problems]) == ({}, ["unlisted"])
    site.collector.terms = replace(site.collector.terms, classes=("No", "Yes"))
    site.labels()
    await site.ask("b", 2)
    assert (site.labels(), site.collector.problems) == ({}, {})


async def test_a_random_part_of_each_day_waits_if_there_is_no_room_for_all(tmp_path):
    site = Site(tmp_path, feedback_days=30, silence="yes", disk_mib=1)
    for day in range(3):
        await site.ask(str(day), *range(400 * day, 400 * day + 400), day=day)
        await site.report(str(day), *["no", None] * 200)
    assert (tmp_path / "waiting/samples.db").stat().st_size < 1 << 19
    labels = site.labels(33)
    assert {number // 400 for number in labels} == {0, 1, 2}
    assert 0.35 < [*labels.values()].count("no") / len(labels) < 0.65


async def test_the_order_in_which_labels_arrive_does_not_decide_which_give_way(tmp_path):
    site = Site(tmp_path, samples_max=4)
    for number in range(8):
        await site.ask(str(number), number, day=number / DAY_S)
    for number in (0, 2, 4, 6, 1, 3, 5, 7):
        assert await site.report(str(number), "yes" if number % 2 else "no") == 1
    assert sorted(site.labels()) == [4, 5, 6, 7]


async def test_jobs_get_no_one_sided_labels_until_the_operator_declares_something(tmp_path):
    site = Site(tmp_path, feedback_days=30)
    await site.ask("a", *range(100))
    await site.report("a", *["no"] * 20, *[None] * 80)
    site = Site(tmp_path, feedback_days=30)
    assert (site.labels(), "`silence`" in site.collector.bias()) == ({}, True)
    assert len(Site(tmp_path, feedback_days=30, random_feedback=True).labels()) == 20
    site = Site(tmp_path, feedback_days=30, silence="yes")
    assert site.labels(29) == {}
    assert sorted(site.labels(31).values()) == ["no"] * 20 + ["yes"] * 80


@pytest.mark.parametrize(("confirmation", "count"), [(None, 0), ("yes", 60)])
async def test_the_labels_of_an_earlier_release_are_judged_by_its_random_samples(tmp_path, confirmation, count):
    site = Site(tmp_path, samples_per_day=100_000)
    await site.ask("a", *range(60))
    await site.report("a", *["no", confirmation, confirmation] * 20)
    with closing(sqlite3.connect(tmp_path / "samples.db")) as old:
        old.executescript("drop trigger forget_request; drop table periods; drop table origins; drop table requests")
    assert len(Site(tmp_path).labels()) == count


async def test_an_earlier_release_erases_the_request_of_a_sample_that_it_deletes(tmp_path):
    site = Site(tmp_path, samples_per_day=100_000)
    await site.ask("a", 7_000_001, 2)
    with closing(sqlite3.connect(tmp_path / "samples.db")) as old:
        old.executescript("delete from samples where row = 0; vacuum")
    assert not site.has(b"7000001")


@pytest.mark.parametrize("days", [0, 30])
async def test_forgetting_a_row_of_a_batch_erases_the_request_and_loses_no_other_row(tmp_path, days):
    site = Site(tmp_path, feedback_days=days)
    await site.ask("a", 1, 7_000_001, 3)
    await site.ask("b", 4)
    await site.report("a", "no", None, None)
    assert site.has(b"7000001")
    await site.forget(where=["x_0", ["7000001"]])
    assert (await site.report("a", "no", "no", "no"), await site.report("b", "no")) == (2, 1)
    assert (sorted(site.labels()), site.has(b"7000001")) == ([1, 3, 4], False)
    await site.forget(id=site.store.of_request("b")[0].id)
    with pytest.raises(NotFound):
        await site.report("b", "no")


async def test_a_row_that_is_only_in_a_kept_request_is_forgotten_too(tmp_path):
    site = Site(tmp_path)
    await site.ask("a", 1, 7_000_001)
    await site.report("a", "no", None)
    await Site(tmp_path).forget(where=["x_0", ["7000001"]])
    assert not site.has(b"7000001")


@pytest.mark.parametrize("kind", ["jpeg", "png"])
@pytest.mark.parametrize("has_exif", [False, True])
async def test_the_request_of_a_picture_is_kept_only_without_exif_data(tmp_path, kind, has_exif):
    exif, file = Image.Exif(), io.BytesIO()
    exif[0x013B] = "Ada"
    Image.new("RGB", (8, 8)).save(file, kind, **({"exif": exif} if has_exif else {}))
    seen = replace(picture(0)[0], input=RequestImage(file.getvalue(), is_trusted=True))
    assert ((await Site(tmp_path).collector.prepared(seen, "random")).request is None) == has_exif


async def test_a_new_class_is_reported_and_then_taken_once_it_is_listed(tmp_path):
    site = Site(tmp_path)
    await site.ask("a", 1)
    for _ in range(10):
        with pytest.raises(UsageError, match="classes"):
            await site.report("a", "maybe")
    assert (site.labels(), [*site.collector.problems]) == ({}, ["refusals"])
    site.collector.terms = replace(site.collector.terms, classes=("no", "yes", "maybe"))
    await site.report("a", "maybe")
    assert (site.labels(), site.collector.problems) == ({1: "maybe"}, {})


async def test_traffic_without_labels_does_not_make_upkeep_read_them(tmp_path):
    site = Site(tmp_path, samples_per_day=100_000)
    before = site.collector.revision
    await site.ask("a", 1)
    assert site.collector.revision == before
    await site.report("a", "no")
    assert site.collector.revision != before


async def test_each_devices_newest_rows_wait_evenly_spread_by_their_own_time(tmp_path):
    site = Site(tmp_path, feedback_days=7, silence="no", samples_per_day=24, person="wearer")
    await site.read("ann", 0.0, -1, -1)  # its time is unknown
    for minute in range(0, 120, 20):
        for device in ("ann", "ben"):
            await site.read(device, 3600 + 60 * minute, -1, minute)
    waiting = [(row.keys.device, row.keys.measured_at, row.cells["x_0"]) for row in site.collector.waiting.samples()]
    assert waiting == [("ann", 3600, 0), ("ben", 3600, 0), ("ann", 7200, 60), ("ben", 7200, 60)]
    await site.forget(person="ann")
    assert {row.keys.device for row in site.collector.waiting.samples()} == {"ben"}


async def test_reported_readings_outlast_the_usual_ones_in_a_quarter_of_a_full_data_set(tmp_path):
    site = Site(tmp_path, feedback_days=7, silence="no", samples_per_day=24, samples_max=8)
    site.collector.configure(site.collector.terms, (Origin("source", "pumps", ()),), ())
    for hour in range(14):
        await site.read("pump", at := 3600 * (hour + 1), hour)
        if hour < 3:
            await site.report(f"pump-{at}", "yes")
        labels = site.labels(8)
    assert labels == {1: "yes", 2: "yes"} | dict.fromkeys(range(8, 14), "no")
    assert [row.label for row in site.store.samples() if row.at <= site.collector.thinned_until] == ["yes"] * 2


async def test_readings_that_arrived_late_are_forgotten_by_their_own_time(tmp_path):
    site = Site(tmp_path, feedback_days=7, silence="no", samples_per_day=24)
    for hour in (1, 2, 3):
        await site.read("pump", 3600 * hour, hour)
    await site.forget(since=2 * 3600, before=3 * 3600)
    assert [row.cells["x_0"] for row in site.collector.waiting.samples()] == [1, 3]


async def test_a_log_labels_the_readings_that_arrive_after_it_and_an_erasure_deletes_it(tmp_path):
    site = Site(tmp_path, feedback_days=7, silence="no", samples_per_day=24)
    until = wall_s() + DAY_S
    remember_periods(site.store, [LoggedPeriod("pump-7", 2 * 3600, 6 * 3600, "yes", "pumps", until)])
    corrections = [("pump-7", 4 * 3600, 5 * 3600, "no", "*", until), ("pump-7", 0, 9 * 3600, "yes", "fans", until)]
    remember_periods(site.store, [LoggedPeriod(*period) for period in corrections])
    for hour in range(1, 8):
        await site.read("pump-7", 3600 * hour, hour)
    assert [hour for hour, label in site.labels(8).items() if label == "yes"] == [2, 3, 5]
    await site.forget(all=True)
    assert not site.has(b"pump-7")
