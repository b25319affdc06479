"""JSON of very many small values is refused before it is parsed, wherever a request is read."""

import json
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.features.language.gateway.openai import api
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.request_json import read_content
from agent.foundation.errors import UsageError
from agent.gateway.grpc.message_classes import message
from agent.gateway.grpc.rest_conversion import has_too_many_fields
from agent.gateway.requests import model_repository
from agent.logic.routing.text_length import outline
from agent.logic.serving import json_size_limits, plain_input_conversion
from agent.logic.serving.json_size_limits import check_json_size, check_tensor_json_size
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.request import parse_request

TEXTS = st.text('\\"{[, a', max_size=6)
VALUES = st.recursive(TEXTS | st.integers(), lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner))


def items_in(value) -> int:
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(items_in, value.values()))
    return 1 + sum(map(items_in, value)) if isinstance(value, list) else isinstance(value, str)


@given(VALUES, st.integers(1, 9))
def test_the_count_is_that_of_a_parser_wherever_the_chunks_end(value, chunk_bytes) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_size_limits, "CHUNK_BYTES", chunk_bytes)
        assert json_size_limits._count(json.dumps(value).encode()).items == items_in(value)


def body(value: bytes, count: int = 1_100_000) -> bytes:
    return b'{"model":"m","messages":[%b0]}' % ((value + b",") * count)


READERS = {
    "/v1": api._read,
    "infer": lambda text: parse_request(memoryview(text), None, language_signature("m", "1", ())),
    "ask": plain_input_conversion.parsed_json,
    "config": lambda text: model_repository._read_batch_max("m", text.decode()),
    "language worker": lambda text: read_content(text.decode()),
}


@pytest.mark.parametrize("value", [b"{}", b"[]", b'""'])
@pytest.mark.parametrize("reader", READERS)
def test_every_reader_refuses_a_body_of_empty_values(reader: str, value: bytes) -> None:
    with pytest.raises(UsageError, match="too many objects, lists and strings; the limit is"):
        READERS[reader](body(value))


def test_routing_does_not_parse_such_a_body() -> None:
    text = body(b"{}")
    wrapped = json.dumps({"inputs": [{"data": [text.decode()]}]}).encode()
    tracemalloc.start()
    try:
        for given_body, header_bytes in (text, None), (wrapped, None), (b"{}...." + text, 2):
            assert outline(given_body, header_bytes).answer_max is None
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 20 * len(text)


def test_the_arguments_of_earlier_calls_count_together() -> None:
    call = {"function": {"name": "f", "arguments": body(b"{}", 100_000).decode()}}
    messages = [{"role": "assistant", "tool_calls": [call]}]
    read_text_request({"messages": messages})
    with pytest.raises(UsageError, match="too many objects"):
        read_text_request({"messages": messages * 3})


def test_numbers_have_a_limit_only_outside_of_tensors_and_text_has_none() -> None:
    numbers = body(b"0", 3_000_000)
    check_tensor_json_size(numbers)
    with pytest.raises(UsageError, match="too many values"):
        check_json_size(numbers)
    check_json_size(json.dumps({"prompt": body(b'{"a":[]}', 300_000).decode()}).encode())


def test_a_picture_may_be_sent_as_a_list_for_each_pixel() -> None:
    check_tensor_json_size(json.dumps([[[0, 0, 0]] * 1920] * 1080, separators=",:").encode())


def test_a_grpc_message_of_empty_tensors_is_recognized_before_it_is_decoded() -> None:
    request = message("ModelInferRequest")
    assert has_too_many_fields(request(inputs=[{}] * 40_000).SerializeToString())
    assert has_too_many_fields(request(inputs=[{"shape": [1] * 40_000}]).SerializeToString())
    large = request(inputs=[{"shape": [99_999], "contents": {"bytes_contents": [b"a"] * 99_999}}])
    assert not has_too_many_fields(large.SerializeToString())


@pytest.mark.parametrize("read", [read_content, lambda text: api._read(text.encode())], ids=["worker", "gateway"])
def test_a_request_to_a_language_model_may_not_be_nested_too_deep(read) -> None:
    def nested(levels: int) -> str:
        return '{"model": "m", "stop": [], "n": ' + "[" * (levels - 1) + "1" + "]" * (levels - 1) + "}"

    assert read(nested(json_size_limits.NESTING_MAX))["model"] == "m"
    with pytest.raises(UsageError, match="nest at most 254 levels"):
        read(nested(1020))
