"""A process with the code of a model between two requests."""

import threading
from dataclasses import replace
from types import SimpleNamespace

from agent.drivers.shared_memory import SharedSlots, doorbell_pair
from agent.serving.fair_queue import Priority, QueueTurn
from agent.serving.language_model_interface import language_signature
from agent.serving.shared_memory_doorbell import RING_BYTES_MAX, InferRing, MoreRing, unpack_ring
from agent.workers import python_model_request_loop
from agent.workers.inference_request_state import GatewayConnection, Work
from agent.workers.model_code_cancellation import Interruption
from agent.workers.python_model_request_loop import CodeRequests


def test_an_idle_process_returns_its_free_memory_once(monkeypatch):
    returned = threading.Semaphore(0)
    monkeypatch.setattr(python_model_request_loop, "IDLE_S", 0.01)
    monkeypatch.setattr(python_model_request_loop, "trim_heap", returned.release)
    ours, theirs = doorbell_pair()
    link = GatewayConnection(theirs, SharedSlots.create(1, 4096), listeners=1)
    model = SimpleNamespace(signature=language_signature("m", "1", ()))
    requests = CodeRequests(model, SimpleNamespace(extend=None), "here")
    serving = threading.Thread(target=requests.serve, args=(link,))
    serving.start()
    assert returned.acquire(timeout=5)
    assert not returned.acquire(timeout=0.05)
    ours.close()
    serving.join(5)
    assert not serving.is_alive()


def test_code_that_runs_long_says_that_it_is_at_work_and_gets_more_time(monkeypatch):
    monkeypatch.setattr(python_model_request_loop, "SILENCE_S", -1.0)
    (ours, theirs), slots = doorbell_pair(), SharedSlots.create(1, 4096)
    link = GatewayConnection(theirs, slots, listeners=1)
    interruption, deadlines = Interruption(), []
    monkeypatch.setattr(interruption, "extend", deadlines.append)
    model = SimpleNamespace(signature=language_signature("m", "1", ()), is_stream=False)
    requests = CodeRequests(model, interruption, "here")
    ring = InferRing(7, 0, 0, 0, None, b"codemodl", 1.0, 0.0, QueueTurn(0, 1, Priority.NORMAL, 1))
    link.on_more = lambda _, deadline: interruption.extend(deadline)
    assert not requests._is_given_up(Work(link, ring, 1.0)), "the gateway takes one answer only"
    ours.send(MoreRing(7, 99.0).pack())
    assert not requests._is_given_up(Work(link, replace(ring, takes_several=True), 1.0))
    assert deadlines == [99.0]
    told = unpack_ring(ours.recv(RING_BYTES_MAX))
    assert (told.number, told.is_last, told.body_bytes) == (7, False, 0)
    for one in (ours, theirs, slots):
        one.close()
