"""A process with the code of a model between two requests."""

import threading
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

from agent.logic.serving.language_interface import language_signature
from agent.workers.python_models import request_loop
from agent.workers.python_models.request_loop import CodeRequests
from agent.workers.runtime import request_state
from tests.unit.virtual_time import block_until
from tests.unit.workers.fake_gateway import FakeGateway


def test_an_idle_process_returns_its_free_memory_once(monkeypatch):
    trim_heap = Mock()
    monkeypatch.setattr(request_loop, "IDLE_S", 0.01)
    monkeypatch.setattr(request_loop, "trim_heap", trim_heap)
    model = SimpleNamespace(signature=language_signature("m", "1", ()))
    requests = CodeRequests(model, SimpleNamespace(extend=None), "here")
    with FakeGateway() as gateway:
        receive = Mock(wraps=gateway.link.receive)
        monkeypatch.setattr(type(gateway.link), "receive", receive)
        serving = threading.Thread(target=requests.serve, args=(gateway.link,))
        serving.start()
        block_until(lambda: receive.called)  # it waits for a request without a time limit
    serving.join(5)
    assert not serving.is_alive()
    trim_heap.assert_called_once()


def test_code_that_runs_long_says_that_it_is_at_work_and_gets_more_time(monkeypatch):
    monkeypatch.setattr(request_state, "SILENCE_S", -1.0)
    model = SimpleNamespace(signature=language_signature("m", "1", ()), is_stream=False)
    requests, deadlines = CodeRequests(model, None, "here"), []
    with FakeGateway() as gateway, gateway.link.doorbell, closing(gateway.link.slots):
        link = gateway.link
        link.on_more = deadlines.append
        gateway.send()
        assert not requests._is_given_up(link.receive()), "the gateway takes one answer only"
        number = gateway.send(takes_several=True)
        gateway.take_piece(99.0)
        assert not requests._is_given_up(link.receive())
        assert deadlines == [99.0]
        ring, _ = gateway.answer()
        assert (ring.number, ring.is_last, ring.body_bytes) == (number, False, 0)
