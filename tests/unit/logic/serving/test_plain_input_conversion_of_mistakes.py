"""A text may resemble JSON. Only a body that is declared as JSON can be a mistake."""

from dataclasses import replace

import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.plain_input_conversion import JSON_BYTES_MAX, infer_request
from tests.unit.logic.serving.named.test_input_conversion import CURL, TEXTS, model
from tests.unit.logic.serving.test_plain_input_conversion import code

SINGLE = code(text="text")
TASK = replace(SINGLE, notes=(*SINGLE.notes, ("lists", '["text"]')))


@pytest.mark.parametrize(
    "body",
    [b"['a', 'b']", b'["a","b"', b"""'["a","b"]'""", b"'[a,b]'", b"{text: a}", b"{'text': 'a'}", b"[object Object]"],
)
def test_miswritten_json_is_a_text_unless_it_is_declared_as_json(body):
    assert infer_request(body, CURL, TASK)[0].endswith(body)
    assert read_question(body, CURL, model(TEXTS)).rows == [{"text": body.decode()}]
    for read, signature in (infer_request, TASK), (read_question, model(TEXTS)):
        with pytest.raises(UsageError, match="not JSON"):
            read(body, "application/json", signature)


@pytest.mark.parametrize("content_type", ["", CURL, "text/plain", "text/plain;charset=UTF-8"])
def test_a_log_line_or_document_is_one_text(content_type):
    lines = [b'{"level": "error"}', b"{level: error} disk full", b'[{"a": 1}]', b'["a", 1]', b'["a",]', b'{"a": 1,}']
    files = [b'\xef\xbb\xbf{"text": "a", "id": 1}', b'{"text": "%b", "id": 1}' % (b"a" * JSON_BYTES_MAX)]
    for body in lines + files:
        for signature in SINGLE, TASK:
            assert infer_request(body, content_type, signature)[0].endswith(body)


@pytest.mark.parametrize("body", [b"[URGENT] late", b"[deleted]", b"['Dune'] is good", b"{name} is late"])
def test_a_text_may_begin_with_a_bracket(body):
    assert infer_request(body, CURL, TASK)[0].endswith(body)
