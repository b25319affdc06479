"""What the gateway is told of texts under way."""

import json
import os
import time
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest

from agent.features.language.workers.generation import request_loop
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.text_generation import TextGeneration
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from agent.foundation.errors import Busy
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.serving.shared_memory_doorbell import AnswerRing, unpack_ring
from agent.workers.runtime import request_state
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import Work
from tests.unit.workers.fake_gateway import FakeGateway, text_request
from tests.unit.workers.small_decoder import END, SIZE, TOKENS, language_notes, small_decoder


def test_a_sign_of_life_before_the_first_token_can_be_sent() -> None:
    """A slow machine may read the prompt for longer than the gateway waits in silence."""
    work = Work(None, None, 0.0, run_at=time.monotonic() - 30)
    completion: Any = SimpleNamespace(prompt=[1, 2, 3], cached_tokens=1, tokens=0)
    wanted: Any = None
    stats = request_loop._Answer(work, wanted, completion).stats()
    found = unpack_ring(AnswerRing(1, 0, 200, None, 10, stats, is_last=False).pack())
    assert isinstance(found, AnswerRing)
    assert (found.ran.prompt_tokens, found.ran.prompt_us) == (2, 0)
    assert found.ran.run_us >= 30e6


class Gateway(FakeGateway):
    """A connection to a worker, which answers one request at a time."""

    def __init__(self, requests: request_loop.LanguageRequests) -> None:
        super().__init__()
        self.slots.runners = 1
        Thread(target=requests.listen, args=(self.link,), daemon=True).start()

    def ask(self, content: dict[str, Any]) -> None:
        self.send(text_request(content))

    def has_room(self, *, wanted: bool) -> bool:
        """Whether the worker says so within a moment."""
        until = time.monotonic() + 10
        while (self.slots.runners > 0) != wanted and time.monotonic() < until:
            os.sched_yield()
        return (self.slots.runners > 0) == wanted


def running(notes: dict[str, str]) -> request_loop.LanguageRequests:
    """Return a worker's requests, of which one at a time has room."""
    model = small_decoder(notes=notes)
    decoder = Decoder(model, None, context_max=1024, head_size=SIZE, rows=1, threads=1, cache_bytes=16 << 20)
    requests = request_loop.LanguageRequests(
        Language(read_notes(model)), TextGeneration(decoder), language_signature("m", "1", ()), "here", 1024
    )
    Thread(target=requests.run, daemon=True).start()
    return requests


def answers(notes: dict[str, str], *contents: dict[str, Any]) -> list[list[tuple[int, Any]]]:
    """Ask one request after another; return status and content of everything that comes for each."""
    found: list[list[tuple[int, Any]]] = []
    with Gateway(running(notes)) as gateway:
        for content in contents:
            gateway.ask(content)
            found.append([])
            is_last = False
            while not is_last:
                status, answer, is_last = gateway.text_answer()
                found[-1].append((status, answer))
                if not is_last:
                    gateway.take_piece()
    return found


@pytest.mark.slow
def test_who_waits_for_the_whole_answer_gets_signs_of_life_and_with_them_more_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_state, "SILENCE_S", 0.0)
    # Long enough for several signs of life, even if this thread has to wait for the processor.
    endless = {"max_tokens": 900, "logit_bias": {str(END): -100}}
    wanted = {"prompt": "a", "stream": False, **endless}
    (pieces,) = answers(language_notes(), wanted)
    assert len(pieces) > 2
    assert pieces[0] == (200, {"text": ""})
    assert pieces[-1][1]["text"]
    assert pieces[-1][1]["usage"]["completion_tokens"] == 900


def test_a_token_that_only_the_tokenizer_knows_is_refused() -> None:
    """Some models had tokens added for their training, and were published without their vectors."""
    notes = language_notes()
    tokenizer = json.loads(notes["atoll.language.tokenizer"])
    tokenizer["added_tokens"].append({**tokenizer["added_tokens"][0], "id": TOKENS, "content": "<|pad|>"})
    notes["atoll.language.tokenizer"] = json.dumps(tokenizer)
    other = {"prompt": "a", "max_tokens": 3, "stream": False}
    ((status, refused),), ((_, answer),) = answers(notes, other | {"prompt": "a<|pad|>b"}, other)
    assert status == 400
    assert refused["error"].startswith("the model does not know '<|pad|>'")
    assert answer["usage"]["completion_tokens"] <= 3


def test_a_request_for_which_there_was_no_memory_in_time_is_refused_and_not_late() -> None:
    ended: list[Any] = []
    for run_at, has_waited in ((0.0, True), (0.0, False), (1.0, True)):
        work: Any = SimpleNamespace(run_at=run_at, is_cancelled=False, deadline=0.0)
        completion: Any = SimpleNamespace(prompt=[1], finish="")
        wanted: Any = None
        requests: Any = SimpleNamespace(
            _step_s=0.0,
            _waiting=[],
            _end=lambda _, error: ended.append(type(error)),
            _answers=[request_loop._Answer(work, wanted, completion, has_waited=has_waited)],
        )
        request_loop.LanguageRequests._end_unwanted(requests)
    assert ended == [Busy, Terminated, Terminated]


@pytest.mark.slow
def test_gateways_hear_when_there_is_room_for_another_text() -> None:
    requests = running(language_notes())
    with Gateway(requests) as first:
        assert first.has_room(wanted=True)
        first.ask({"prompt": "a", "max_tokens": 900, "logit_bias": {str(END): -100}})
        first.text_answer()
        assert first.has_room(wanted=False)
        with Gateway(requests) as second:
            assert second.has_room(wanted=False), "a gateway that comes later"
            first.take_piece()
            while not first.text_answer()[2]:
                first.take_piece()
            assert second.has_room(wanted=True), "the worker has nothing to do any more"


def test_counting_tokens_has_a_compute_time(monkeypatch) -> None:
    rings = []
    pack = AnswerRing.pack
    monkeypatch.setattr(AnswerRing, "pack", lambda ring: rings.append(ring) or pack(ring))
    answers(language_notes(), {"prompt": "a", **request_loop.COUNT_ONLY})
    assert rings[-1].ran.compute_us > 0
    assert rings[-1].ran.run_us == 0
