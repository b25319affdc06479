"""Messages become tokens as the model's file says."""

import numpy as np
import pytest

from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.generation.answer_grammar import Grammar
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import PromptTooLong
from agent.workers.runtime.exceptions import LoadRefused
from tests.unit.workers.small_decoder import END, START, TEMPLATE, TOKENS, language_notes


@pytest.fixture(scope="module")
def language() -> Language:
    return Language(language_notes())


def prompt(language: Language, context: int = 99, **request) -> list[int]:
    return language.prompt(read_text_request(request), context)


def test_a_conversation_follows_the_chat_template(language: Language) -> None:
    found = prompt(language, messages=[{"role": "user", "content": "Hé"}])
    assert found == [START, *b"user\n", *"Hé".encode(), END, *b"\n", START]
    assert prompt(language, prompt="Hé") == [START, *"Hé".encode()]
    assert b"".join(map(language.vocabulary.content, found)).decode() == "user\nHé\n"
    with pytest.raises(UsageError, match="refuses the messages; no robots"):
        prompt(language, messages=[{"role": "robot", "content": ""}])


def test_a_role_that_the_template_does_not_know_is_refused(language: Language) -> None:
    with pytest.raises(UsageError, match=r"messages\[0\] has the role 'human'; .*; send system"):
        prompt(language, messages=[{"role": "human", "content": "Hi"}])


def test_an_answer_continues_what_the_client_has_begun(language: Language) -> None:
    messages = [{"role": "user", "content": "Yes"}, {"role": "assistant", "content": " Yes "}]
    begun = prompt(language, messages=messages)
    assert b"".join(map(language.vocabulary.content, begun)) == b"user\nYes\nassistant\n Yes "
    table = [messages[0], {"role": "assistant", "content": "|"}]
    assert prompt(language, messages=table)[-2:] == [*b"\n|"], "not as far as <|end|>"
    whole = prompt(language, messages=messages, continue_final_message=False)
    assert whole == [*begun, END, *b"\n", START]
    trimming = TEMPLATE.replace("m.content", "m.content | trim")
    language = Language(language_notes() | {"atoll.language.chat_template": trimming})
    assert prompt(language, messages=messages)[-4:] == [*b"\nYes"]
    silent = Language(language_notes() | {"atoll.language.chat_template": "-"})
    with pytest.raises(UsageError, match="does not let it continue a message"):
        prompt(silent, messages=messages)


def test_a_prompt_that_is_too_long_is_refused_with_both_lengths(language: Language) -> None:
    assert len(prompt(language, prompt="a" * 97)) == 98
    with pytest.raises(PromptTooLong, match="has 99 tokens, and the model takes 99") as refused:
        prompt(language, prompt="a" * 98)
    assert refused.value.code == "context_length_exceeded"
    assert "prompt is too long" in str(refused.value), "LangChain and LiteLLM look for these words"
    with pytest.raises(PromptTooLong, match=r"prompt is too long; it has 9999 characters"):
        prompt(language, prompt="a" * 9999)


def confined(language: Language, schema: dict) -> Grammar | None:
    wanted = {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}}
    return language.grammar(read_text_request({"prompt": "", "response_format": wanted}))


def test_an_answer_keeps_to_its_json_schema(language: Language) -> None:
    grammar = confined(language, {"type": "object", "properties": {"a": {"enum": [7]}}, "required": ["a"]})
    assert grammar
    scores = np.zeros(TOKENS, np.float32)
    first = grammar.exclude(scores)
    assert np.flatnonzero(np.isfinite(first)).tolist() == [ord("{")]
    assert not grammar.take(ord("{"))
    assert scores.any() == 0
    with pytest.raises(UsageError, match="no response can follow this JSON schema"):
        confined(language, {"type": "nothing"})


def test_a_file_without_its_notes_is_refused() -> None:
    notes = language_notes()
    with pytest.raises(LoadRefused, match=r"lacks 'atoll.language.settings'"):
        Language({})
    with pytest.raises(LoadRefused, match="tokenizer or template cannot be read"):
        Language(notes | {"atoll.language.tokenizer": '"openai-community/gpt2"'})
    with pytest.raises(LoadRefused, match="template cannot be read"):
        Language(notes | {"atoll.language.chat_template": "{% for %}"})
