"""Placement of engines, on GPUs where their loads take minutes and fail if the promised memory is not free."""

import random
from dataclasses import dataclass

import pytest

from agent.logic.serving.engine_memory import CONTEXT_BYTES
from agent.logic.serving.model_placement import OVERFLOW, Place
from agent.logic.serving.placement_ledger import ENGINE_KEPT_S, Holding, NoRoom, PlacementLedger
from agent.wire.catalog_documents import GpuNeeds
from agent.wire.worker_messages import GpuReading

GIB = 1 << 30


@dataclass
class Copy:
    label: str
    at: Place
    ready_at: float
    ends_at: float | None = None


class Site:
    """An engine takes its memory only at the end of its load, and keeps it until some seconds after it was dropped."""

    def __init__(self, *gib, load_s=3, end_s=2, **options):
        self.totals = {str(gpu): size * GIB for gpu, size in enumerate(gib)}
        self.foreign = dict.fromkeys(self.totals, CONTEXT_BYTES)
        self.ledger = PlacementLedger([*self.totals], [*self.totals], **options)
        self.load_s, self.end_s = load_s, end_s
        self.models, self.copies, self.served = {}, [], set()
        self.now = self.moves = 0

    def engine(self, label, gib, counts=(1,), share=0.0):
        self.models[label] = gib * GIB, GpuNeeds(gib * GIB, counts, share)
        return self

    def other(self, label, gib):
        self.models[label] = gib * GIB, None
        return self

    def unload(self, label):
        del self.models[label]
        self.ledger.version_left(label.partition(":")[0], self.now)
        for copy in self.kept(label):
            self.drop(copy)
        return self

    def kept(self, label):
        return [copy for copy in self.copies if copy.label == label and copy.ends_at is None]

    def where(self, label):
        return sorted(",".join(copy.at.devices) for copy in self.kept(label))

    def taken(self, gpu, *, with_loading):
        copies = [copy for copy in self.copies if gpu in copy.at.devices]
        return self.foreign[gpu] + sum(
            copy.at.promise.share * self.totals[gpu] + CONTEXT_BYTES if copy.at.promise else self.models[copy.label][0]
            for copy in copies
            if with_loading or self.now >= copy.ready_at
        )

    def holdings(self):
        found = []
        for label, (size, needs) in self.models.items():
            places = [*map(Place, self.totals), *([] if needs else [Place(OVERFLOW)])]
            copies = [copy.at for copy in self.kept(label) if self.now >= copy.ready_at]
            loading = [copy.at for copy in self.kept(label) if self.now < copy.ready_at]
            found.append(
                Holding(label.encode(), label, size, places, copies, loading, label not in self.served, 0, needs)
            )
        return found

    def why(self, label):
        return self.ledger.find_engines_without_room(self.holdings(), self.now).get(label.encode())

    def run(self, seconds, used=(), busy=()):
        demand = {label.encode(): (99, True) if label in busy else (1, False) for label in (*used, *busy)}
        for _ in range(int(seconds)):
            self.now += 1
            for copy in [*self.copies]:
                if copy.ends_at == self.now:
                    self.copies.remove(copy)
                    self.ledger.freed(copy.label.encode(), copy.at)
                elif copy.ready_at == self.now:
                    self.served.add(copy.label)
                    self.ledger.used([copy.label.encode()], self.now)
            for gpu, total in self.totals.items():
                self.ledger.measured(gpu, GpuReading(total - int(self.taken(gpu, with_loading=False)), total), self.now)
            holdings = self.holdings()
            self.ledger.second_passed(holdings, demand, self.now)
            for key, at, is_load in self.ledger.moves(holdings, self.now):
                self.make(key.decode(), at, is_load)
        return self

    def make(self, label, at, is_load):
        self.moves += 1
        if not is_load:
            self.drop(next(copy for copy in self.kept(label) if copy.at == at))
            return
        self.copies.append(Copy(label, at, self.now + (self.load_s if at.promise else 1)))
        for gpu in self.totals.keys() & at.devices:
            assert self.taken(gpu, with_loading=True) <= self.totals[gpu], "the same memory was given away twice"
            sharing = [copy.at.promise for copy in self.copies if gpu in copy.at.devices]
            assert len(sharing) == 1 or not any(promise and promise.is_alone for promise in sharing)
        assert len({self.totals.get(gpu) for gpu in at.devices}) == 1

    def drop(self, copy):
        copy.ends_at = self.now + (self.end_s if copy.at.promise else 1)
        self.ledger.dropped(copy.label.encode(), copy.at, self.now)


def test_a_model_takes_the_fewest_gpus_that_fit_and_neighbours_of_equal_size():
    site = Site(24, 80, 24, 24, 24, 24).engine("a:1", 60, (1, 2, 4)).run(5).engine("b:1", 30, (1, 2, 4)).run(5)
    assert (site.where("a:1"), site.where("b:1")) == (["1"], ["2,3"])
    assert site.engine("c:1", 30, (1, 2, 4)).run(5).where("c:1") == ["4,5"]


def test_the_overhead_of_the_engine_counts_on_each_gpu():
    assert Site(24, 24).engine("a:1", 21, (1, 2)).run(1).where("a:1") == ["0,1"]


def test_sixteen_gpus_are_divided_into_aligned_halves():
    site = Site(*[80] * 16).engine("a:1", 400, (8,)).engine("b:1", 400, (8,)).run(1)
    assert site.where("a:1") + site.where("b:1") == ["0,1,2,3,4,5,6,7", "8,9,10,11,12,13,14,15"]


@pytest.mark.parametrize(("foreign_gib", "share"), [(0, 0.9), (6, 0.729)])
def test_a_model_gets_what_other_processes_leave_of_its_gpu(foreign_gib, share):
    site = Site(24)
    site.foreign["0"] = foreign_gib * GIB
    assert site.engine("a:1", 10).run(1).copies[0].at.promise.share == share


def test_models_with_a_share_load_one_after_the_other_on_one_gpu():
    site = Site(24, 24).engine("a:1", 4, share=0.4).run(5).engine("b:1", 4, share=0.4).run(5).engine("c:1", 4).run(5)
    assert [site.where(label) for label in site.models] == [["0"], ["0"], ["1"]]
    assert "a:1 has GPU 0; b:1 has GPU 0; c:1 has GPU 1" in site.engine("d:1", 4, share=0.4).run(2).why("d:1").reason


def test_without_readings_the_shares_decide():
    site = Site(0).engine("a:1", 4, share=0.45).engine("b:1", 4, share=0.45).engine("c:1", 4, share=0.2)
    site.taken = lambda *_, **__: 0
    assert [site.run(10).where(label) for label in site.models] == [["0"], ["0"], []]


def test_a_long_load_keeps_its_memory_and_holds_up_no_other_gpu():
    site = Site(24, 24, load_s=1200).engine("chat:1", 10).run(1).other("idle:1", 20).run(100)
    site.other("new:1", 20).run(4)
    assert [site.where(label) for label in site.models] == [["0"], [], ["1"]]
    assert site.other("last:1", 5).run(4, used=["new:1"]).where("last:1") == [OVERFLOW]


@pytest.mark.parametrize(("load_s", "kept_s"), [(3, ENGINE_KEPT_S), (900, 900)])
def test_an_idle_engine_makes_room_only_after_minutes(load_s, kept_s):
    site = Site(24, load_s=load_s).engine("a:1", 10).run(load_s + 1).engine("b:1", 10).run(kept_s - 5)
    assert site.why("b:1") == NoRoom("it waits for room on the GPUs: a:1 has GPU 0")
    assert (site.run(10).where("a:1"), site.where("b:1")) == ([], ["0"])


def test_a_busy_model_gets_free_gpus_and_gives_them_up_for_another_model():
    site = Site(24, 24, 24, 24).engine("a:1", 30, (2,)).run(20, busy=["a:1"])
    assert site.where("a:1") == ["0,1", "2,3"]
    site.engine("b:1", 10).run(8, busy=["a:1"])
    assert (len(site.where("a:1")), len(site.where("b:1"))) == (1, 1)


def test_a_model_on_two_gpus_does_not_take_both_copies_of_a_busy_one():
    site = Site(24, 24).engine("a:1", 10).run(20, busy=["a:1"]).engine("b:1", 30, (2,)).run(20, busy=["a:1"])
    assert (site.where("a:1"), site.where("b:1")) == (["0", "1"], [])


def test_no_engine_is_unloaded_for_a_model_that_other_processes_leave_no_room():
    site = Site(24)
    site.foreign["0"] = 10 * GIB
    site.engine("a:1", 4).run(5).engine("b:1", 15).run(2 * ENGINE_KEPT_S)
    assert (site.moves, site.why("b:1").is_final) == (1, False)
    assert "other processes hold about 10.0 GiB of GPU 0" in site.why("b:1").reason


def test_a_model_that_can_never_fit_is_told_the_numbers():
    why = Site(24, 24, 80).engine("a:1", 100, (1, 2)).run(1).why("a:1")
    assert why.is_final
    assert "with 1 x 101.5 GiB or 2 x 51.5 GiB, and may use 90% of 2 x 24.0 GiB and 1 x 80.0 GiB; push it" in why.reason


def test_a_version_waits_for_the_site_to_unload_the_former_one_and_then_goes_first():
    site = Site(24, end_s=100).engine("a:1", 10).run(5).engine("a:2", 10).run(2 * ENGINE_KEPT_S)
    assert (site.where("a:1"), site.why("a:2").in_the_way) == (["0"], (b"a:1",))
    site.end_s = 30
    site.engine("b:1", 10).unload("a:1").run(29, used=["b:1"])
    assert site.where("a:2") == []
    assert site.run(2, used=["b:1"]).where("a:2") == ["0"]


def test_memory_stays_promised_however_long_an_engine_takes_to_end():
    site = Site(24, end_s=500).engine("a:1", 10).run(5).unload("a:1").engine("b:1", 10).run(499)
    assert "an engine is leaving GPU 0" in site.why("b:1").reason
    assert site.run(1).where("b:1") == ["0"]


@pytest.mark.parametrize("seed", range(6))
def test_no_memory_is_promised_twice_and_the_moves_end(seed):
    draw = random.Random(seed)
    sizes = [draw.choice((24, 24, 48)) for _ in range(draw.randint(1, 6))]
    site = Site(*sizes, load_s=draw.choice((5, 100)), end_s=draw.choice((2, 80)), kept_s=30)
    site.foreign["0"] = draw.randint(1, 8) * GIB
    for number in range(7):
        if draw.random() < 0.3:
            site.other(f"m{number}:1", draw.randint(1, 12))
        else:
            site.engine(f"m{number}:1", draw.choice((2, 6, 15, 35)), (1, 2, 4), draw.choice((0, 0, 0.3, 0.45)))
        used = draw.sample([*site.models], draw.randint(0, len(site.models)))
        site.run(draw.choice((3, 40, 120)), used, used[:1])
    moves = site.run(900, used).moves
    assert site.run(100, used).moves == moves
