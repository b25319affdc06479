"""The distribution of models to workers, and the effects of a worker's end."""

import itertools
import random
import sys
from collections.abc import Sequence

import pytest

from agent.logic.serving.model_worker_assignment import LoadInWorker, Pool, worker_count

A, B, C = b"a" * 8, b"b" * 8, b"c" * 8


def with_workers(count: int) -> Pool:
    pool = Pool(count)
    for index in range(count):
        assert pool.came_up(index) == []
    return pool


def sent(pool: Pool, loads: list[LoadInWorker]) -> list[LoadInWorker]:
    for load in loads:
        pool.sent(load)
    return loads


def test_the_operator_is_obeyed_and_else_gpus_and_threads_decide() -> None:
    assert worker_count(3, accelerators=1, runs=1) == 3
    assert worker_count(0, accelerators=2, runs=64) == 2
    assert worker_count(0, accelerators=0, runs=1) == 1


def test_a_model_is_tried_by_one_worker_before_the_others_get_it() -> None:
    pool = with_workers(3)
    assert sent(pool, pool.want(A)) == [LoadInWorker(0, A)]
    assert pool.loaded(0, A) == (True, [LoadInWorker(1, A), LoadInWorker(2, A)])
    assert pool.loaded(1, A) == (False, [])
    assert [pool.holds(index) for index in (0, 1, 2)] == [{A}, {A}, frozenset()]


def test_models_that_come_together_are_tried_side_by_side() -> None:
    pool = with_workers(2)
    assert [pool.want(key) for key in (A, B, C)] == [[LoadInWorker(0, A)], [LoadInWorker(1, B)], [LoadInWorker(0, C)]]


def test_without_a_worker_nothing_is_loaded_until_it_is_wanted_again() -> None:
    pool = Pool(1)
    assert pool.want(A) == []
    assert pool.came_up(0) == [], "the site asks for what nobody has tried"
    assert pool.want(A) == [LoadInWorker(0, A)]


def test_the_load_that_was_sent_first_is_to_blame_and_what_waits_behind_it_is_lost() -> None:
    pool = with_workers(1)
    loads = [*pool.want(A), *pool.want(B), *pool.want(C)]
    sent(pool, [loads[1], loads[0]])
    down = pool.went_down(0)
    assert down.was_loading == B
    assert down.lost == {A, B, C}


def test_what_was_not_sent_is_nobodys_fault() -> None:
    pool = with_workers(1)
    pool.want(A)
    assert pool.went_down(0).was_loading is None


def test_a_refusal_by_the_first_is_one_for_all_and_a_later_one_is_not() -> None:
    pool = with_workers(2)
    sent(pool, pool.want(A))
    assert pool.refused(0, A)
    sent(pool, pool.want(B))
    _, loads = pool.loaded(0, B)
    sent(pool, loads)
    assert not pool.refused(1, B)


def test_a_refusal_by_the_last_that_could_have_it_is_one_for_all() -> None:
    pool = with_workers(2)
    sent(pool, pool.want(A))
    _, loads = pool.loaded(0, A)
    sent(pool, loads)
    assert pool.went_down(0).lost == frozenset(), "the other is loading it"
    assert pool.refused(1, A)


def test_an_answer_to_a_former_wish_says_nothing_about_the_new_one() -> None:
    """The bytes behind a name may be others by then."""
    pool = with_workers(2)
    sent(pool, pool.want(A))
    again = sent(pool, pool.want(A))
    assert again == [LoadInWorker(1, A)]
    assert pool.loaded(0, A) == (False, [])
    assert pool.holds(0) == frozenset()
    assert pool.loaded(1, A) == (True, [LoadInWorker(0, A)])


def test_a_wish_that_was_not_carried_out_yet_is_forgotten_with_the_next() -> None:
    pool = with_workers(2)
    pool.want(A)
    sent(pool, pool.want(A))
    assert pool.loaded(0, A) == (True, [LoadInWorker(1, A)])
    assert pool.went_down(0).was_loading is None


def test_what_is_withdrawn_is_held_by_nobody_and_lost_by_nobody() -> None:
    pool = with_workers(2)
    sent(pool, pool.want(A))
    pool.loaded(0, A)
    pool.withdraw(A)
    assert pool.holds(0) == frozenset()
    assert pool.loaded(1, A) == (False, [])
    assert pool.went_down(0).lost == frozenset()


def test_what_a_stranger_says_changes_nothing() -> None:
    pool = with_workers(1)
    assert pool.loaded(7, A) == (False, [])
    assert not pool.refused(7, A)
    assert pool.went_down(7).lost == frozenset()
    assert pool.holds(7) == frozenset()
    pool.sent(LoadInWorker(7, A))
    assert pool.up == (0,)


def fails(pool: Pool, key: bytes) -> None:
    """The worker that loads the model ends."""
    (index,) = (worker for worker in pool.up if pool.loading(worker))
    assert pool.went_down(index).was_loading == key
    pool.suspect(key)


def holding(pool: Pool, key: bytes) -> None:
    """All workers hold it."""
    ((first, _),) = ((load.worker, load.key) for load in sent(pool, pool.want(key)))
    for load in sent(pool, pool.loaded(first, key)[1]):
        pool.loaded(load.worker, key)


def test_a_model_that_ended_its_worker_is_not_given_to_the_last_one_that_is_up() -> None:
    """Otherwise the last worker would end, too, and no model would be served."""
    pool = with_workers(2)
    holding(pool, A)
    sent(pool, pool.want(B))
    fails(pool, B)
    assert pool.up == (1,)
    assert pool.want(B) == []
    assert sent(pool, pool.came_up(0)) == [LoadInWorker(0, A), LoadInWorker(0, B)]
    pool.loaded(0, A)
    fails(pool, B)
    assert pool.holds(1) == {A}
    assert pool.want(B) == []
    assert pool.came_up(0) == [LoadInWorker(0, A), LoadInWorker(0, B)], "by the one that holds nothing yet"


def test_models_that_ended_their_workers_are_tried_again_by_one_and_the_others_stand_by() -> None:
    pool = with_workers(3)
    holding(pool, A)
    for key in (B, C):
        sent(pool, pool.want(key))
        fails(pool, key)
    assert pool.up == (2,)
    assert [pool.want(key) for key in (B, C)] == [[], []]
    assert sent(pool, pool.came_up(0)) == [LoadInWorker(0, A), LoadInWorker(0, B), LoadInWorker(0, C)]
    pool.came_up(1)
    assert [pool.loading(index) for index in (0, 1, 2)] == [3, 1, 0]


def test_a_model_that_loads_after_all_is_no_suspect_any_more() -> None:
    pool = with_workers(2)
    sent(pool, pool.want(A))
    fails(pool, A)
    assert pool.want(A) == []
    sent(pool, pool.came_up(0))
    assert pool.loaded(0, A) == (True, [LoadInWorker(1, A)])
    pool.went_down(1)
    assert pool.want(A) == [LoadInWorker(0, A)]


def test_what_is_withdrawn_while_it_is_put_off_is_not_tried_again() -> None:
    pool = with_workers(2)
    sent(pool, pool.want(A))
    fails(pool, A)
    pool.want(A)
    pool.withdraw(A)
    assert pool.came_up(0) == []
    pool.suspect(B)
    assert pool.want(B) == [LoadInWorker(0, B)], "nobody wanted it when it was suspected"


def test_a_single_worker_tries_it_again_for_there_is_no_other() -> None:
    pool = with_workers(1)
    sent(pool, pool.want(A))
    fails(pool, A)
    assert pool.came_up(0) == []
    assert pool.want(A) == [LoadInWorker(0, A)]


def test_a_model_that_was_withdrawn_while_it_was_loaded_can_be_loaded_again() -> None:
    pool = with_workers(1)
    sent(pool, pool.want(A))
    pool.withdraw(A)
    assert pool.loaded(0, A) == (False, []), "an answer to nobody"
    sent(pool, pool.want(A))
    assert pool.loaded(0, A) == (True, [])
    assert pool.holds(0) == {A}


def test_answers_to_former_wishes_say_nothing_about_the_last_one() -> None:
    pool = with_workers(1)
    sent(pool, pool.want(A))
    pool.withdraw(A)
    sent(pool, pool.want(A))
    assert not pool.refused(0, A), "that was the first load"
    assert pool.loaded(0, A) == (True, [])


class World:
    """A site of two workers that answer what they are sent in that order; it asks again for what is lost."""

    def __init__(self) -> None:
        self.pool = Pool(2)
        self.wanted: set[bytes] = set()
        self.held: set[bytes] = set()
        """Those of them that no worker was asked to load."""
        self.sent: dict[int, list[bytes]] = {}
        """Loads under way, by running worker."""

    def carry_out(self, loads: Sequence[LoadInWorker]) -> None:
        for load in loads:
            if load.worker in self.sent:
                self.sent[load.worker].append(load.key)
                self.pool.sent(load)

    def ask(self) -> None:
        """Have the pool load what it was not asked for yet; as ``agent.logic.site.models.lifecycle`` does."""
        while self.sent and self.held:
            self.carry_out(self.pool.want(self.held.pop()))

    def want(self, key: bytes) -> None:
        self.wanted.add(key)
        self.held.add(key)
        self.ask()

    def withdraw(self, key: bytes) -> None:
        self.wanted.discard(key)
        self.held.discard(key)
        self.pool.withdraw(key)

    def start(self, index: int) -> None:
        self.sent[index] = []
        self.carry_out(self.pool.came_up(index))
        self.ask()

    def answer(self, index: int) -> None:
        if self.sent[index]:
            self.carry_out(self.pool.loaded(index, self.sent[index].pop(0))[1])

    def end(self, index: int) -> None:
        del self.sent[index]
        self.held |= self.pool.went_down(index).lost
        self.ask()


@pytest.mark.parametrize("seed", range(40))
def test_whatever_happens_while_models_load_the_wanted_ones_are_loaded_in_the_end(seed):
    rng, world = random.Random(seed), World()
    for _ in range(60):
        key, index = rng.choice((A, B, C)), rng.choice((0, 1))
        what = rng.choice((world.want, world.withdraw, world.answer, world.answer, world.end))
        if what in (world.want, world.withdraw):
            what(key)
        elif index in world.sent:
            what(index)
        else:
            world.start(index)
    for index in {0, 1} - set(world.sent):
        world.start(index)
    while any(world.sent.values()):
        for index in world.sent:
            world.answer(index)
    assert [world.pool.holds(index) for index in (0, 1)] == [world.wanted, world.wanted]
    assert [world.pool.loading(index) for index in (0, 1)] == [0, 0]


def test_the_work_for_a_load_does_not_grow_with_the_open_ones() -> None:
    def count_lines(models: int) -> int:
        pool, lines = with_workers(2), itertools.count()

        def trace(*_):
            next(lines)
            return trace

        former = sys.gettrace()
        sys.settrace(trace)
        try:
            loads = [load for number in range(models) for load in pool.want(number.to_bytes(8))]
            for load in sent(pool, loads):
                sent(pool, pool.loaded(load.worker, load.key)[1])
        finally:
            sys.settrace(former)
        return next(lines)

    assert count_lines(400) < 4.2 * count_lines(100)
