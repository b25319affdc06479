"""How long texts are read, and what the gateway is told meanwhile."""

import time
from math import inf
from threading import Semaphore, Thread
from types import SimpleNamespace

import pytest

from agent.features.language.logic.encoder_request import ONLY_FIRST
from agent.features.language.workers.encoders.encoder import Encoder, EncoderSettings, Tokens
from agent.features.language.workers.encoders.request_loop import EncoderRequests, _PendingRequest
from agent.features.language.workers.encoders.schedule import TextSchedule
from agent.features.language.workers.encoders.tokenizer import NOTE, EncoderTokenizer
from agent.features.language.workers.request_json import element
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.language_interface import language_signature
from agent.workers.runtime import request_state
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import Work
from agent.workers.runtime.session import ModelSession
from tests.unit.workers.fake_gateway import FakeGateway, text_request
from tests.unit.workers.small_encoder import small_encoder, small_tokenizer


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "late"])
def test_a_run_is_told_to_end(*, is_cancelled: bool) -> None:
    link = SimpleNamespace(is_over=False, slots=SimpleNamespace(is_cancelled=lambda *_: False))
    work = Work(link, SimpleNamespace(slot=0, number=1), inf)
    requests = SimpleNamespace(_questions=[])
    with EncoderRequests._stoppable(requests, SimpleNamespace(work=work)) as options:
        assert not options.terminate
        link.is_over, work.deadline = (True, inf) if is_cancelled else (False, 0.0)
        while not options.terminate:
            pass


def test_who_sends_more_texts_than_can_be_read_in_time_is_told_how_many_were() -> None:
    errors: list[Exception] = []
    work = SimpleNamespace(is_cancelled=False, mark_running=lambda _: None, fail=errors.append)
    question = _PendingRequest(work, None, None, [Tokens((1,), (0,))] * 3, {0: None})
    requests = SimpleNamespace(_questions=[question], _schedule=TextSchedule())
    EncoderRequests._end(requests, question, Terminated("the request is over"))
    EncoderRequests._send(requests, question)
    assert [*map(str, errors)] == ["the deadline passed after 1 of 3 texts; send fewer texts per request"]


def test_many_texts_get_more_time_while_the_model_reads_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_state, "SILENCE_S", -1.0)
    settings = EncoderSettings("embedding", 64, 0)
    encoder = Encoder(ModelSession(small_encoder(), "small", "1", ()), settings)
    notes = {NOTE: small_tokenizer().to_str()}
    requests = EncoderRequests(
        encoder, EncoderTokenizer(notes, settings), settings, language_signature("m", "1", (), "embedding"), "here"
    )
    run, may_run = encoder.run, Semaphore(0)

    def slow_run(texts: list[Tokens]) -> list[object]:
        assert may_run.acquire(timeout=30)
        return run(texts)

    monkeypatch.setattr(encoder, "run", slow_run)
    with FakeGateway() as gateway:
        for target, arguments in ((requests.listen, (gateway.link,)), (requests.run, ())):
            Thread(target=target, args=arguments, daemon=True).start()
        content = {"task": "embedding", "input": ["the truck", "the " * 40]}
        gateway.send(text_request(content), takes_several=True)
        may_run.release()
        ring, _ = gateway.answer()
        assert (ring.is_last, ring.body_bytes) == (False, 0)
        later = time.monotonic() + 900
        gateway.take_piece(later)
        while requests._questions[0].work.deadline != later:
            pass
        may_run.release()
        _, answer, is_last = gateway.text_answer()
    assert is_last
    assert len(answer["data"]) == 2


@pytest.mark.parametrize("encoding", ["float", "base64"])
def test_what_cannot_be_answered_is_refused_before_the_model_runs(encoding):
    settings = EncoderSettings("embedding", 64, 0)
    encoder = Encoder(ModelSession(small_encoder(), "small", "1", ()), settings)
    tokenizer = EncoderTokenizer({NOTE: small_tokenizer().to_str()}, settings)
    requests = EncoderRequests(encoder, tokenizer, settings, language_signature("m", "1", (), "embedding"), "here")
    content = {"task": "embedding", "input": ["the truck"] * 20, "encoding_format": encoding}
    length = len(requests.run_plain({"request": element(content)})[0].item())
    assert requests._read(SimpleNamespace(slot=bytes(length * 5 // 4)), None, content)
    with pytest.raises(TooLarge, match="send at most 1"):
        requests._read(SimpleNamespace(slot=bytes(length - 1)), None, content)
    requests._answer_bytes_max = length - 1  # a slot is larger than what the gateway passes on
    work = SimpleNamespace(slot=bytes(2 * length), ring=SimpleNamespace(is_call=False))
    with pytest.raises(TooLarge):
        requests._read(work, None, content)
    assert len(requests._read(work, None, content | {ONLY_FIRST: 3}).texts) == 3
    work.ring.is_call = True
    assert requests._read(work, None, content)
    with pytest.raises(UsageError, match="stored without its prefixes"):
        requests._read(None, None, content | {"input_type": "query"})
