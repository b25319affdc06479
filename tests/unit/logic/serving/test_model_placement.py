"""Placement and its ledger, with devices that make each move within a second."""

import random

import pytest

from agent.logic.serving.model_placement import OVERFLOW, DeviceState, ModelState, Move, Place, place
from agent.logic.serving.placement_ledger import Holding, PlacementLedger
from agent.wire.worker_messages import GpuReading

TOTAL = 1000


class Site:
    """Each GPU has one worker. A model takes ``growth`` times its file's size."""

    def __init__(self, gpus=0, workers=0, growth=1, **options):
        self.devices = [*map(str, range(gpus or workers))]
        self.gpus, self.growth, self.now, self.moves = self.devices[:gpus], growth, 0, 0
        self.ledger = PlacementLedger(self.gpus, self.devices, **options)
        self.sizes, self.copies, self.served = {}, {}, set()

    def push(self, *sizes):
        for size in sizes:
            self.copies[len(self.sizes)] = []
            self.sizes[len(self.sizes)] = size
        return self

    def where(self, key):
        return sorted(at.device for at in self.copies[key])

    def free(self, gpu):
        return TOTAL - self.growth * sum(size for key, size in self.sizes.items() if gpu in self.where(key))

    def run(self, seconds, used=(), busy=()):
        places = [Place(device, int(device)) for device in self.devices] + [Place(OVERFLOW, 0)] * bool(self.gpus)
        for _ in range(seconds):
            self.now += 1
            for gpu in self.gpus:
                self.ledger.measured(gpu, GpuReading(self.free(gpu), TOTAL), self.now)
            held = [
                Holding(key, "", size, places, [*self.copies[key]], (), key not in self.served)
                for key, size in self.sizes.items()
            ]
            self.ledger.second_passed(held, dict.fromkeys(used, (1, False)) | dict.fromkeys(busy, (99, True)), self.now)
            for move in self.ledger.moves(held, self.now):
                self.make(*move)
        return self

    def make(self, key, at, is_load):
        self.moves += 1
        size = self.growth * self.sizes[key]
        if not is_load:
            self.copies[key].remove(at)
        elif at.device in self.gpus and size > self.free(at.device):
            self.ledger.lacked_room(key, at, self.free(at.device))
        else:
            self.copies[key].append(at)
            self.served.add(key)
            self.ledger.loaded(key, at, size, is_on_gpu=at.device in self.gpus)


def test_a_model_has_two_copies_until_others_need_the_room():
    site = Site(2).push(400).run(3)
    assert site.where(0) == ["0", "1"]
    site.push(400, 400, 400).run(6)
    assert sorted(map(site.where, range(4))) == [["0"], ["0"], ["1"], ["1"]]


def test_the_longest_idle_model_is_unloaded_and_returns_when_it_is_asked():
    site = Site(1).push(400, 400).run(3, used=[1]).run(1, used=[0]).run(20).push(400).run(3)
    assert [*map(site.where, range(3))] == [["0"], [], ["0"]]
    assert [*map(site.run(3, used=[1, 2]).where, range(3))] == [[], ["0"], ["0"]]


def test_a_model_uses_the_cpu_only_while_the_models_on_the_gpu_are_in_use():
    site = Site(1).push(400, 400).run(3).push(400).run(3, used=[0, 1])
    assert site.where(2) == [OVERFLOW]
    assert site.run(15, used=[0, 2]).where(2) == ["0"]


def test_a_model_may_fill_a_gpu_and_a_larger_one_unloads_nothing():
    site = Site(1).push(980).run(2).push(1001).run(3)
    assert (site.where(0), site.where(1), site.moves) == (["0"], [OVERFLOW], 2)


def test_a_model_that_takes_more_than_its_file_is_tried_again_with_more_room():
    site = Site(1, growth=6).push(100).run(2).push(100).run(5)
    assert (site.where(0), site.where(1)) == ([], ["0"])


def test_the_training_gpu_gets_models_only_when_the_others_are_full():
    site = Site(2, training=["0"]).push(400, 400).run(5)
    assert site.free("0") == TOTAL
    assert site.push(400).run(2).where(2) == ["0"]


def test_a_busy_model_spreads_and_retreats():
    site = Site(4).push(100).run(9, busy=[0])
    assert len(site.where(0)) == 2
    assert len(site.run(15, busy=[0]).run(290).where(0)) == 4
    assert len(site.run(15, used=[0]).where(0)) == 2


def test_a_model_leaves_a_hot_gpu_once_it_is_loaded_elsewhere():
    site = Site(2).push(600).run(2)
    site.ledger.hot = frozenset("0")
    assert [site.run(1).where(0) for _ in range(2)] == [["0", "1"], ["1"]]


def test_idle_models_make_way_for_runs_that_lack_memory():
    site = Site(1).push(300, 300).run(3)
    site.ledger.measured("0", GpuReading(400, TOTAL), site.now, is_short=True)
    assert [*map(site.run(9, used=[0]).where, range(2))] == [["0"], []]


def test_cpu_workers_all_hold_a_single_model_and_divide_many():
    site = Site(workers=8).push(10).run(8)
    assert len(site.where(0)) == 8
    site.push(*[10] * 29).run(20)
    assert {len(site.where(key)) for key in range(30)} == {2}
    assert len(site.run(12, busy=[5]).where(5)) == 8


@pytest.mark.parametrize("seed", range(5))
def test_more_gpus_never_hold_fewer_models(seed):
    draw = random.Random(seed)
    sizes = [draw.randint(100, 800) for _ in range(12)]
    sites = [Site(gpus).push(*sizes).run(15, used=range(12)) for gpus in range(1, 9)]
    held = [sum(site.where(key) != [OVERFLOW] for key in range(12)) for site in sites]
    assert all(site.where(key) for site in sites for key in range(12))
    assert held == sorted(held)
    assert held[0] < held[-1]


@pytest.mark.parametrize("seed", range(20))
def test_under_steady_demand_every_model_in_use_is_loaded_and_the_moves_end(seed):
    draw = random.Random(seed)
    site = Site(draw.randint(1, 4), growth=draw.randint(1, 3), training=draw.choice(([], ["0"])))
    site.push(*(draw.randint(10, 500) for _ in range(8)))
    for seconds in (15, 80):
        used = draw.sample(range(8), draw.randint(0, 8))
        moves = site.run(seconds, used, used[:2]).moves
    assert site.run(15, used, used[:2]).moves == moves
    assert all(map(site.where, used))


def test_a_shortage_does_not_unload_the_model_that_was_used_last():
    at = Place("0")
    models = [ModelState(key, 30, [at], [at], idle_s=idle_s) for key, idle_s in ((b"last", 20), (b"other", 90))]
    short = DeviceState(10, 100, reserve_bytes=60, is_short=True)
    assert place({"0": short}, models) == [Move(b"other", at, is_load=False)]
