"""A failed attempt at JSON is not classified as one text."""

from dataclasses import replace

import pytest

from agent.foundation.errors import UsageError
from agent.serving.named.questions import read_question
from agent.serving.plain_input_conversion import infer_request
from tests.unit.serving.named.test_questions import CURL, TEXTS, model
from tests.unit.serving.test_plain_input_conversion import code

SINGLE = code(text="text")
TASK = replace(SINGLE, notes=(*SINGLE.notes, ("lists", '["text"]')))


@pytest.mark.parametrize(
    "body",
    [b"['a', 'b']", b'["a","b"', b"""'["a","b"]'""", b"'[a,b]'", b"{text: a}", b"{'text': 'a'}", b"[object Object]"],
)
def test_miswritten_json_is_refused_unless_it_is_declared_as_text(body):
    for read, signature in (infer_request, TASK), (read_question, model(TEXTS)):
        with pytest.raises(UsageError, match="not JSON"):
            read(body, CURL, signature)
    assert infer_request(body, "text/plain", TASK)[0].endswith(body)


@pytest.mark.parametrize("body", [b"[URGENT] late", b"[deleted]", b"['Dune'] is good", b"{name} is late"])
def test_a_text_may_begin_with_a_bracket(body):
    assert infer_request(body, CURL, TASK)[0].endswith(body)
