"""Lengths of a request to a language model, as routing estimates them."""

import json
import time

import pytest

from agent.foundation.ids import SiteId
from agent.logic.routing.text_length import TextLength, outline
from agent.logic.serving.token_cost import TokenTimes

PARIS, LISBON = SiteId(b"p" * 32), SiteId(b"l" * 32)
MESSAGES = [{"role": "user", "content": "Hello"}]


def body(*, binary: bool, **request: object) -> tuple[bytes, int | None]:
    text = json.dumps(request)
    tensor = {"name": "request", "datatype": "BYTES", "shape": [1]}
    if not binary:
        return json.dumps({"inputs": [tensor | {"data": [text]}]}).encode(), None
    header = json.dumps({"inputs": [tensor]}).encode()
    return header + len(text).to_bytes(4, "little") + text.encode(), len(header)


@pytest.mark.parametrize("binary", [False, True])
def test_a_conversation_that_goes_on_begins_with_the_former_prompt(*, binary: bool) -> None:
    first = outline(*body(binary=binary, messages=MESSAGES, max_tokens=7, seed=1))
    later = outline(*body(binary=binary, model="smol", messages=MESSAGES * 2, max_completion_tokens=9))
    assert (first.answer_max, later.answer_max) == (7, 9)
    common = first.prompt.index(b"Hello") + 5
    assert first.prompt[:common] == later.prompt[:common]
    assert outline(*body(binary=binary, task="embedding", input=["a"])).is_generated is False


def test_an_image_is_not_as_long_as_its_bytes() -> None:
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "iVBORw0K" * 9000}}
    found = outline(*body(binary=False, messages=[{"role": "user", "content": [image]}]))
    assert len(found.prompt) < 200


@pytest.mark.parametrize("given", [b"", b"[]", b'{"inputs": []}', b'{"inputs": [{"data": ["3"]}]}'])
def test_what_is_not_valid_is_left_to_the_worker(given: bytes) -> None:
    assert outline(given, None).answer_max is None


def test_what_a_site_has_read_before_costs_nothing() -> None:
    text, times = TextLength(1000, 10, {PARIS: 900, LISBON: 400}), TokenTimes(100, 400)
    assert text.run_us(times, PARIS) == 100 * 100 + 10 * 400
    assert text.run_us(times, SiteId(bytes(32))) == 1000 * 100 + 10 * 400
    assert text.is_known_to(PARIS)
    assert not text.is_known_to(LISBON)


def test_long_words_beside_an_image_are_read_once() -> None:
    """Reading them again from each letter would take some ten seconds, in which the gateway answers nobody."""
    words = ";base64," + ("a" * 1000 + " ") * 1000
    begun = time.process_time()
    outline(*body(binary=True, prompt=words))
    assert time.process_time() - begun < 2


@pytest.mark.parametrize(
    ("fields", "answer_max", "answers"),
    [
        ({"max_completion_tokens": 1, "max_tokens": 900}, 900, 1),
        ({"max_tokens": 1, "n_predict": 400}, 400, 1),
        ({"max_tokens": 1, "n_predict": -1}, None, 1),
        ({"max_tokens": 100, "n_cmpl": 4}, 100, 4),
        ({"max_tokens": 100.0, "n_cmpl": 4.0}, 100, 4),
        ({"max_tokens": 100, "n": 2, "prompt": ["a", "b", "c"]}, 100, 6),
        ({"max_tokens": 100, "prompt": [7, 8, 9]}, 100, 1),
    ],
    ids=str,
)
def test_the_outline_has_the_most_that_any_server_may_write(fields, answer_max, answers):
    found = outline(*body(binary=False, **fields))
    assert (found.answer_max, found.answers) == (answer_max, answers)
