"""How long texts are read, and what the gateway is told meanwhile."""

import json
import os
import time
from math import inf
from threading import Semaphore, Thread
from types import SimpleNamespace

import pytest
from small_encoder import small_encoder, small_tokenizer

from agent.drivers.shared_memory import SharedSlots, doorbell_pair
from agent.serving.fair_queue import Priority, QueueTurn
from agent.serving.language_model_interface import language_signature
from agent.serving.shared_memory_doorbell import (
    RING_BYTES_MAX,
    AnswerRing,
    InferRing,
    MoreRing,
    unpack_ring,
)
from agent.workers import encoder_request_loop
from agent.workers.encoder import Encoder, EncoderSettings, Tokens
from agent.workers.encoder_request_loop import EncoderRequests, _Question
from agent.workers.encoder_schedule import TextSchedule
from agent.workers.encoder_tokenizer import NOTE, EncoderTokenizer
from agent.workers.inference_exceptions import Terminated
from agent.workers.inference_request_state import GatewayConnection
from agent.workers.inference_session import ModelSession


@pytest.mark.parametrize("end", [{"is_cancelled": True}, {"deadline": 0.0}], ids=str)
def test_a_run_is_told_to_end(end: dict[str, float]) -> None:
    work = SimpleNamespace(is_cancelled=False, deadline=inf)
    requests = SimpleNamespace(_questions=[])
    with EncoderRequests._stoppable(requests, SimpleNamespace(work=work)) as options:
        assert not options.terminate
        vars(work).update(end)
        while not options.terminate:
            pass


def test_who_sends_more_texts_than_can_be_read_in_time_is_told_how_many_were() -> None:
    told: list[str] = []
    link = SimpleNamespace(slots=SimpleNamespace(note_running=lambda *_: None))
    work = SimpleNamespace(
        is_cancelled=False, link=link, ring=SimpleNamespace(slot=0), run_at=0.0,
        fail=lambda error, _: told.append(str(error)),
    )  # fmt: skip
    question = _Question(work, None, None, [Tokens((1,), (0,))] * 3, {0: None})
    requests = SimpleNamespace(_questions=[question], _schedule=TextSchedule())
    EncoderRequests._end(requests, question, Terminated("the request is over"))
    EncoderRequests._send(requests, question)
    assert told == ["the deadline passed after 1 of 3 texts; send fewer texts at once"]


def test_many_texts_get_more_time_while_the_model_reads_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(encoder_request_loop, "SILENCE_S", -1.0)
    settings = EncoderSettings("embedding", 64, 0)
    encoder = Encoder(ModelSession(small_encoder(), "small", "1", ()), settings)
    notes = {NOTE: small_tokenizer().to_str()}
    requests = EncoderRequests(
        encoder, EncoderTokenizer(notes, settings), settings, language_signature("m", "1", (), "embedding"), "here"
    )  # fmt: skip
    run, may_run = encoder.run, Semaphore(0)

    def slow_run(texts: list[Tokens]) -> list[object]:
        assert may_run.acquire(timeout=30)
        return run(texts)

    monkeypatch.setattr(encoder, "run", slow_run)
    (ours, theirs), slots = doorbell_pair(), SharedSlots.create(1, 1 << 20)
    ours.settimeout(30)
    link = GatewayConnection(theirs, SharedSlots(os.dup(slots.fileno())), listeners=1)
    for target, arguments in ((requests.listen, (link,)), (requests.run, ())):
        Thread(target=target, args=arguments, daemon=True).start()

    def answer() -> tuple[bool, bytes]:
        ring = unpack_ring(ours.recv(RING_BYTES_MAX))
        assert isinstance(ring, AnswerRing)
        return ring.is_last, bytes(slots.slot(0)[: ring.body_bytes])

    content = json.dumps({"task": "embedding", "input": ["the truck", "the " * 40]})
    tensor = {"name": "request", "datatype": "BYTES", "shape": [1], "data": [content]}
    body = json.dumps({"inputs": [tensor]}).encode()
    slots.slot(0)[: len(body)] = body
    now, turn = time.monotonic(), QueueTurn(0, 1, Priority.NORMAL, 1000)
    ours.send(InferRing(1, 0, 0, len(body), None, b"language", now + 30, now, turn, True).pack())
    may_run.release()
    assert answer() == (False, b"")
    ours.send(MoreRing(1, now + 900).pack())
    while requests._questions[0].work.deadline != now + 900:
        pass
    may_run.release()
    is_last, found = answer()
    assert is_last
    assert len(json.loads(json.loads(found)["outputs"][0]["data"][0])["data"]) == 2
    ours.close()
    slots.close()
