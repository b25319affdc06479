"""Adapters take turns, and none waits for requests that came after its own."""

from contextlib import suppress
from random import Random
from types import SimpleNamespace

from agent.features.model_servers.workers.engines.adapter_turns import AdapterTurns
from agent.workers.runtime.exceptions import Terminated


class Requests:
    """Each is named by its adapter's letter and a number, and keeps its place when it stops waiting."""

    def __init__(self, *names, adapters_max=1):
        self.turns, self.works = AdapterTurns(adapters_max), {}
        self.send(*names)

    def send(self, *names):
        for name in names:
            self.works[name] = work = SimpleNamespace(ring=SimpleNamespace(key=name[0].encode()), is_over=True)
            with suppress(Terminated):
                self.turns.take(work, print)

    def end(self, *names):
        for name in names:
            self.turns.give_back(self.works[name])

    def running(self):
        return {name for name, work in self.works.items() if id(work) in self.turns._running}


def test_requests_of_one_adapter_run_together_until_another_adapter_waits():
    requests = Requests("a1", "a2", "b1", "a3")
    assert requests.running() == {"a1", "a2"}
    requests.end("a1")
    assert requests.running() == {"a2"}
    requests.end("a2")
    assert requests.running() == {"b1"}


def test_a_turn_is_for_all_waiting_requests_of_the_adapter_that_has_waited_longest():
    requests = Requests("a1", "c1", "b1", "c2", "a2")
    requests.end("a1")
    requests.send("c3")
    assert requests.running() == {"c1", "c2"}
    requests.end("c1", "c2", "c2")
    assert requests.running() == {"b1"}


def test_a_request_that_gives_up_holds_nobody_back():
    requests = Requests("a1", "b1", "a2")
    requests.end("b1")
    assert requests.running() == {"a1", "a2"}


def test_only_as_many_adapters_make_room_as_wait_for_it():
    requests = Requests("a1", "b1", "a2", "c1", "a3", "b2", adapters_max=2)
    assert requests.running() == {"a1", "a2", "a3", "b1"}
    requests.send("d1", "a4")
    requests.end("b1")
    assert requests.running() == {"a1", "a2", "a3", "c1"}
    requests.end("c1")
    assert requests.running() == {"a1", "a2", "a3", "b2"}


def test_busy_adapters_keep_no_other_one_waiting_for_ever():
    random, requests = Random(1), Requests(*"abcd", "z", adapters_max=4)
    for number in range(200):
        if "z" in requests.running():
            return
        ended = random.choice(sorted(requests.running()))
        requests.send(f"{ended[0]}{number}")  # so it never runs out of requests
        requests.end(ended)
    raise AssertionError("z still waits")
