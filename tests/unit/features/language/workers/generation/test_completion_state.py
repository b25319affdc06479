"""What a client gets of an answer whose tokens are known."""

import json
from typing import Any

import numpy as np
import pytest
from test_tool_call_format import LLAMA, MISTRAL, QWEN, TOOLS
from tokenizers import Tokenizer

from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.generation.completion_state import Completion
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.several_completions import SeveralCompletions
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from tests.unit.workers.small_decoder import END, TOKENS, language_notes

TIME = {"type": "function", "function": {"name": "time"}}
CALL = '{{"name": "{}", "{}": {}}}'
PARIS = '{"city": "Pa{}\\"ris"}'


def pieces(wanted: str, template: str = QWEN, **request: Any) -> list[dict[str, Any]]:
    """Return the responses after each token of a model that would like to write ``wanted``.

    Where the grammar forbids that, it writes the first token that is allowed.
    """
    language = Language(language_notes() | {"atoll.language.chat_template": template})
    content = {"messages": [{"role": "user", "content": "?"}], "temperature": 0, **request}
    asked = read_text_request(content)
    kind = SeveralCompletions if asked.choices > 1 else Completion
    completion = kind(language, asked, 4096)
    sequence = TokenSequence(list(completion.prompt))
    text, found = wanted.encode(), []
    while not completion.finish:
        scores = np.zeros(TOKENS, np.float32)
        at = len(sequence.tokens) - len(completion.prompt)
        scores[text[at] if at < len(text) else END] = 9
        completion.take(sequence, scores)
        if completion.has_news or completion.finish:
            found.append(completion.response())
    return found


def text_of(found: list[dict[str, Any]]) -> str:
    return "".join(chunk["text"] for chunk in found)


def calls_of(found: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Return names and arguments, joined as clients do."""
    calls: list[list[str]] = []
    for piece in (piece for chunk in found for piece in chunk.get("tool_calls", ())):
        if "id" in piece:
            assert piece["index"] == len(calls)
            calls.append([piece["function"]["name"], ""])
        calls[piece["index"]][1] += piece["function"]["arguments"]
    return [(name, arguments) for name, arguments in calls]


@pytest.mark.parametrize(
    ("template", "text"),
    [
        (QWEN, f"<tool_call>\n{CALL.format('weather', 'arguments', PARIS)}\n</tool_call>"),
        (LLAMA, CALL.format("weather", "parameters", PARIS)),
        (MISTRAL, f"[TOOL_CALLS] [{CALL.format('weather', 'arguments', PARIS)}]"),
    ],
    ids=["qwen", "llama", "mistral"],
)
def test_a_call_comes_in_pieces_and_not_as_text(template: str, text: str) -> None:
    found = pieces(text, template, tools=TOOLS)
    assert (text_of(found), calls_of(found)) == ("", [("weather", PARIS)])
    assert found[-1]["finish_reason"] == "tool_calls"
    assert sum("tool_calls" in chunk for chunk in found) > len(PARIS) / 2
    assert pieces(text, template)[-1]["finish_reason"] == "stop"


def test_text_before_calls_streams_and_several_calls_follow_one_another() -> None:
    call = "<tool_call>\n{}\n</tool_call>"
    one, other = (CALL.format(*given) for given in (("time", "arguments", {}), ("weather", "arguments", PARIS)))
    text = f"I <b>look</b> \n{call.format(one)}\n{call.format(other)}"
    found = pieces(text, tools=[*TOOLS, TIME])
    assert text_of(found) == "I <b>look</b>"
    assert found[0]["text"] == "I"
    assert calls_of(found) == [("time", "{}"), ("weather", PARIS)]
    single = pieces(text, tools=[*TOOLS, TIME], parallel_tool_calls=False)
    assert calls_of(single) == [("time", "{}")]


@pytest.mark.parametrize("template", [QWEN, LLAMA, MISTRAL], ids=["qwen", "llama", "mistral"])
def test_text_without_a_call_is_not_changed(template: str) -> None:
    text = " 1 < 2 <tool [TOOL is {} \n"
    found = pieces(text, template, tools=TOOLS)
    assert (text_of(found), found[-1]["finish_reason"]) == (text, "stop")


@pytest.mark.parametrize("template", [QWEN, LLAMA, MISTRAL], ids=["qwen", "llama", "mistral"])
def test_a_model_that_wants_to_talk_is_held_to_the_call(template: str) -> None:
    """It says "d" wherever it can, and otherwise what comes first."""
    size = {"type": "object", "properties": {"n": {"enum": [17, 18]}}, "required": ["n"]}
    tools = [*TOOLS, {"type": "function", "function": {"name": "add", "parameters": size}}]
    named = {"type": "function", "function": {"name": "add"}}
    for choice in (named, "required"):
        found = pieces("d" * 300, template, tools=tools, tool_choice=choice)
        ((name, arguments), *_) = calls_of(found)
        assert text_of(found) == ""
        assert name == "add"
        assert json.loads(arguments) == {"n": 17}


def test_an_answer_that_is_cut_off_within_a_call_says_so() -> None:
    text = f"<tool_call>\n{CALL.format('weather', 'arguments', PARIS)}"
    found = pieces(text, tools=TOOLS, max_tokens=50)
    assert found[-1]["finish_reason"] == "length"
    assert calls_of(found) == [("weather", PARIS[: 50 - text.index(PARIS)])]
    found = pieces(text, tools=TOOLS, max_tokens=20)
    assert (text_of(found), calls_of(found)) == ("", [])


THINKING = QWEN + "{% if enable_thinking %}<think>\n{% endif %}"


def test_thoughts_are_no_part_of_the_answer() -> None:
    for written, more in (
        ("<think>So?</think>\n\nYes.", {}),
        ("So?</think>Yes.", {"template": THINKING, "reasoning_effort": "low"}),
    ):
        found = pieces(written, **more)
        assert text_of(found) == "Yes."
        assert "".join(chunk.get("reasoning_content", "") for chunk in found) == "So?"
    schema = {"type": "json_schema", "json_schema": {"name": "a", "schema": {"const": "Yes."}}}
    more = {"template": THINKING, "reasoning_effort": "low", "response_format": schema}
    assert text_of(pieces('So?</think>"Yes."', **more)) == '"Yes."'


def test_digits_end() -> None:
    """Weak models repeat them."""
    count = {
        "type": "object",
        "properties": {"n": {"type": "integer"}},
        "required": ["n"],
        "additionalProperties": False,
    }
    tools = [{"type": "function", "function": {"name": "add", "parameters": count}}]
    wanted = {"type": "json_schema", "json_schema": {"name": "x", "schema": count}}
    ((_, arguments), *_) = calls_of(pieces("9" * 300, tools=tools, tool_choice="required"))
    for text in (arguments, text_of(pieces("9" * 300, response_format=wanted))):
        assert 10**17 < json.loads(text)["n"] < 2**63


def test_calls_and_a_schema_of_the_answer_go_together() -> None:
    schema = {"type": "object", "properties": {"name": {"type": "string"}}, "required": ["name"]}
    wanted = {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}}
    for template in (QWEN, LLAMA):
        text = '{"name": "<tool_call>"}'
        found = pieces(text, template, tools=TOOLS, response_format=wanted)
        assert (text_of(found), calls_of(found)) == (text, [])
    text = f"<tool_call>\n{CALL.format('weather', 'arguments', PARIS)}\n</tool_call>"
    assert calls_of(pieces(text, tools=TOOLS, response_format=wanted)) == [("weather", PARIS)]


def test_several_answers_come_one_after_another() -> None:
    found = pieces("abc", n=3)
    texts = ["", "", ""]
    for part in (part for chunk in found for part in chunk["choices"]):
        texts[part["index"]] += part["text"]
    assert texts == ["abc"] * 3
    usage = found[-1]["usage"]
    assert usage["completion_tokens"] == 12
    assert usage["total_tokens"] == usage["prompt_tokens"] + 12
    assert ["usage" in chunk for chunk in found].count(True) == 1


def test_a_sign_of_life_concerns_the_answer_that_is_being_written() -> None:
    language = Language(language_notes())
    asked = read_text_request({"prompt": "?", "temperature": 0, "n": 2})
    completion = SeveralCompletions(language, asked, 4096)
    sequence = TokenSequence(list(completion.prompt))
    assert completion.keepalive == {"choices": [{"index": 0, "text": ""}]}
    scores = np.zeros(TOKENS, np.float32)
    scores[END] = 9
    completion.take(sequence, scores)
    assert completion.keepalive == {"choices": [{"index": 1, "text": ""}]}


def test_several_answers_may_be_written_at_the_same_time() -> None:
    schema = {"type": "json_schema", "json_schema": {"name": "x", "schema": {"enum": ["a", "b", "c"]}}}
    asked = read_text_request({"prompt": "?", "temperature": 0, "n": 3, "response_format": schema})
    completion = SeveralCompletions(Language(language_notes()), asked, 4096)
    writing = {TokenSequence(list(completion.prompt)): text for text in (b'"a"', b'"b"')}
    texts = ["", "", ""]
    while not completion.finish:
        for sequence, text in (*writing.items(),):
            scores = np.zeros(TOKENS, np.float32)
            scores[text[len(sequence.tokens) - len(completion.prompt)]] = 9
            completion.take(sequence, scores)
            if len(writing) > completion.unfinished:
                del writing[sequence]
        if completion.has_news or completion.finish:
            for part in completion.response()["choices"]:
                texts[part["index"]] += part["text"]
    assert texts == ['"a"', '"b"', '"a"']


YES_OR_NO = {"type": "json_schema", "json_schema": {"schema": {"enum": ["Yes.", "No."]}}}
OPENED = {"template": THINKING, "reasoning_effort": "low"}


def thoughts_of(found: list[dict[str, Any]]) -> str:
    return "".join(chunk.get("reasoning_content", "") for chunk in found)


@pytest.mark.parametrize(("begin", "more"), [("\n<think>", {}), ("", OPENED)])
def test_what_a_request_says_of_the_answer_leaves_the_thoughts_alone(begin, more) -> None:
    call = f"<tool_call>\n{CALL.format('weather', 'arguments', PARIS)}\n</tool_call>"
    thoughts = f"Hm. {call.replace('Pa', 'No')} or?"

    def answer(written: str, **request: Any) -> list[dict[str, Any]]:
        found = pieces(f"{begin}{thoughts}</think>\n\n{written}", **more, **request)
        assert thoughts_of(found) == thoughts
        return found

    assert text_of(answer("Yes. No.", stop=[".", "\n", "think"])) == "Yes"
    assert text_of(answer('"Yes."', response_format=YES_OR_NO)) == '"Yes."'
    assert text_of(answer("Maybe", response_format=YES_OR_NO)) == '"No."'
    assert calls_of(answer("Sunny.", tools=TOOLS)) == []
    for choice in ("auto", "required", {"type": "function", "function": {"name": "weather"}}):
        found = answer(call, tools=TOOLS, tool_choice=choice)
        assert (text_of(found), calls_of(found)) == ("", [("weather", PARIS)])
    found = answer("Yes", logprobs=True)
    assert [token["token"] for chunk in found for token in chunk["logprobs"]] == [*"Yes"]


@pytest.mark.parametrize("written", ["<thin air>", " " * 99, "<th", ""])
def test_what_only_begins_like_thoughts_is_taken_back_for_the_grammar(written: str) -> None:
    found = pieces(written, response_format=YES_OR_NO)
    assert (thoughts_of(found), text_of(found)) == ("", '"No."')
    assert found[-1]["usage"]["completion_tokens"] == 5
    assert text_of(pieces(written, response_format=YES_OR_NO, max_tokens=2)) == '"N'


def test_a_model_that_ends_within_its_thoughts_still_owes_the_json() -> None:
    found = pieces("<think>So?", response_format=YES_OR_NO)
    assert (thoughts_of(found), text_of(found)) == ("So?", '"No."')
    found = pieces("<think>So?", response_format=YES_OR_NO, max_tokens=9)
    assert (thoughts_of(found), text_of(found), found[-1]["finish_reason"]) == ("So", "", "length")


def test_a_client_may_begin_the_thoughts() -> None:
    begun = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "<think>First,"}]
    found = pieces(" so.</think>Yes.", messages=begun)
    assert (thoughts_of(found), text_of(found)) == (" so.", "Yes.")


def test_a_bias_concerns_the_answer_only() -> None:
    found = pieces("So?</think>No", logit_bias={str(ord("Y")): 100}, max_tokens=13, **OPENED)
    assert (thoughts_of(found), text_of(found)) == ("So?", "YY")


@pytest.mark.parametrize("thinks", [True, False])
def test_only_a_bias_of_the_tag_keeps_a_model_from_thinking(*, thinks: bool) -> None:
    notes = language_notes()
    tokenizer = Tokenizer.from_str(notes["atoll.language.tokenizer"])
    tokenizer.add_tokens(["<think>"])
    tag = tokenizer.token_to_id("<think>")
    language = Language(notes | {"atoll.language.tokenizer": tokenizer.to_str()})
    bias = {str(ord("Y")): 100} | ({} if thinks else {str(tag): -100})
    content = {"messages": [{"role": "user", "content": "?"}], "temperature": 0, "logit_bias": bias}
    completion = Completion(language, read_text_request(content), 4096)
    sequence, scores = TokenSequence(list(completion.prompt)), np.zeros(tag + 1, np.float32)
    scores[tag] = 9
    completion.take(sequence, scores)
    assert sequence.tokens[-1] == (tag if thinks else ord("Y"))
