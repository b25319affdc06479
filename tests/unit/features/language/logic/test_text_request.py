"""Requests of OpenAI's API are read as its clients send them."""

import orjson
import pytest

from agent.features.language.logic.text_request import Sampling, read_text_request
from agent.foundation.errors import UsageError

HELLO = [{"role": "user", "content": "Hello"}]


def test_a_chat_as_the_official_client_sends_it() -> None:
    schema = {"type": "object", "properties": {"a": {"type": "integer"}}}
    found = read_text_request(
        {
            "model": "smol",
            "messages": [
                {"role": "system", "content": [{"type": "text", "text": "Be "}, {"type": "text", "text": "kind."}]},
                *HELLO,
            ],
            "max_completion_tokens": 9,
            "temperature": 0,
            "top_p": 0.5,
            "seed": 3,
            "stop": "END",
            "stream": False,
            "logprobs": True,
            "top_logprobs": 2,
            "n": 1,
            "tools": None,
            "frequency_penalty": 0.0,
            "response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}},
        }
    )
    assert found.messages == ({"role": "system", "content": "Be kind."}, *HELLO)
    assert (found.tokens_max, found.sampling, found.seed) == (9, Sampling(0, 0.5, min_p=0.05), 3)
    assert (found.stop, found.logprobs, found.is_stream) == (("END",), 2, False)
    assert orjson.loads(found.schema or "") == {"x-guidance": {"lenient": True}, **schema}


def test_other_names_of_roles_and_empty_content_are_understood() -> None:
    found = read_text_request(
        {
            "max_tokens": None,
            "n": 3,
            "messages": [{"role": "developer", "content": "Be kind."}, *HELLO, {"role": "assistant", "content": None}],
        }
    )
    assert found.messages is not None
    assert [message["role"] for message in found.messages] == ["system", "user", "assistant"]
    assert found.messages[2]["content"] == ""
    assert found.choices == 3


def test_what_langchain_and_others_send_is_understood() -> None:
    found = read_text_request(
        {
            "messages": HELLO,
            "frequency_penalty": 0.5,
            "presence_penalty": -1,
            "logit_bias": {"50": -100},
            "reasoning_effort": "none",
            "chat_template_kwargs": {"style": "short"},
            "stream_options": {"include_usage": True},
            "parallel_tool_calls": False,
            "store": False,
            "user": "u-1",
        }
    )
    assert found.sampling == Sampling(frequency_penalty=0.5, presence_penalty=-1, logit_bias=((50, -100),), min_p=0.05)
    assert found.template_options == {"reasoning_effort": "none", "enable_thinking": False, "style": "short"}


def test_parts_of_a_message_may_be_plain_texts() -> None:
    found = read_text_request({"messages": [{"role": "user", "content": ["Hel", {"text": "lo"}]}]})
    assert found.messages == (*HELLO,)


def test_a_schema_in_the_form_of_llama_cpp_is_not_ignored() -> None:
    wanted = {"type": "json_object", "schema": {"required": ["a"]}}
    found = read_text_request({"prompt": "a", "response_format": wanted})
    assert orjson.loads(found.schema or "")["required"] == ["a"]
    found = read_text_request({"prompt": "a", "response_format": {**wanted, "schema": {}}})
    assert found.schema == '{"type":"object"}'


def test_a_plain_completion_is_told_what_only_others_take() -> None:
    assert read_text_request({"prompt": "a", "logprobs": False}).logprobs is None
    for more, told in (
        ({"top_logprobs": 3}, "send logprobs: 3"),
        ({"prompt": [1, -2]}, "prompt is neither a text nor a list of tokens"),
        ({"prompt": ["a", "b"]}, "only /v1/completions takes several"),
        ({"max_tokens": 0}, "max_tokens is not a whole number from 1"),
        ({"echo": True, "n": 2}, "echo is not supported with several answers"),
    ):
        with pytest.raises(UsageError, match=told):
            read_text_request({"prompt": "a", **more})


def test_parameters_that_cannot_change_the_answer_are_taken() -> None:
    more = {"prompt_cache_options": {"mode": "explicit"}, "prediction": {}, "verbosity": "medium", "ignore_eos": False}
    assert read_text_request({"messages": HELLO, **more}).messages == (*HELLO,)


def test_a_plain_completion_has_the_apis_defaults() -> None:
    found = read_text_request({"prompt": "Once", "logprobs": 0})
    assert (found.messages, found.prompt, found.tokens_max) == (None, "Once", None)
    assert (found.sampling, found.stop, found.schema) == (Sampling(1, 1, 0, 1, min_p=0.05), (), None)
    assert (found.logprobs, found.is_stream) == (0, True)


def test_the_models_defaults_hold_where_the_request_says_nothing() -> None:
    defaults = {"temperature": 0.7, "top_p": 0.8, "top_k": 20, "repetition_penalty": 1.1}
    given = {"prompt": "", "temperature": None, "top_p": 0.5, "top_k": -1, "min_p": 0}
    assert read_text_request(given, defaults).sampling == Sampling(0.7, 0.5, 0, 1.1)


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"n": 17}, "n is not a whole number from 1 to 16"),
        ({"typical_p": 0.5}, "'typical_p' is not supported"),
        ({"max_token": 5}, "'max_token' is not supported; send max_tokens, or leave it out"),
        ({"repeat_penalty": 1.1}, "send repetition_penalty"),
        ({"functions": [{"name": "f"}]}, "send tools"),
        ({"max_tokens": -1}, "given -1; leave it out for the default"),
        ({"parallel_tool_calls": "no"}, "parallel_tool_calls is neither true nor false"),
        ({"messages": [{"role": "user", "text": "x"}]}, r"messages\[0\] has no content"),
        ({"messages": [{"role": "user", "content": 0}]}, "neither a text nor a list of parts; given 0"),
        ({"logit_bias": {"a": 1}}, "logit_bias has 'a', which is not the number of a token"),
        ({"logit_bias": {"7": 101}}, "7 is not a number from -100 to 100"),
        ({"chat_template_kwargs": 1}, "chat_template_kwargs is not an object"),
        ({"temperature": 3}, "temperature is not a number from 0 to 2; given 3"),
        ({"max_tokens": 1.5}, "max_tokens is not a whole number"),
        ({"seed": True}, "seed is not a whole number"),
        ({"stop": [""]}, "stop is neither a text nor a list of texts"),
        ({"stream": "yes"}, "stream is neither true nor false"),
        ({"top_logprobs": 3}, "top_logprobs is given without logprobs"),
        ({"response_format": {"type": "xml"}}, "response_format is neither"),
        ({"prompt": "too"}, "either messages"),
        ({"echo": True}, "echo is for completions"),
        ({"verbosity": "low"}, "'verbosity' is not supported"),
        ({"messages": []}, "at least one message"),
        ({"messages": [{"content": "x"}]}, r"messages\[0\] has no role"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "a part that is not text"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(more: dict, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        read_text_request({"messages": HELLO, **more})
    with pytest.raises(UsageError, match="not a JSON object"):
        read_text_request([])
