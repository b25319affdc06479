"""What vLLM and SGLang get of ``input_type`` and ``truncate``."""

import pytest

from agent.features.model_servers.logic.encoder_spelling import add_prefix, spell_truncation
from agent.foundation.errors import UsageError

SETTINGS = {"prompts": {"query": "query: ", "passage": "passage: "}, "default_prompt_name": "passage"}


@pytest.mark.parametrize(
    ("given", "settings", "texts"),
    [
        ({"input": "a", "input_type": "search_query"}, SETTINGS, ["query: a"]),
        ({"input": ["a", "b"], "prompt_name": "document"}, SETTINGS, ["passage: a", "passage: b"]),
        ({"input": "a", "input_type": None}, SETTINGS, ["passage: a"]),
        ({"input": [[1]]}, SETTINGS, [[1]]),
        ({"input": "a", "input_type": "query"}, {}, "a"),
    ],
)
def test_texts_get_the_chosen_or_the_default_prefix(given, settings, texts):
    add_prefix(given, settings, is_pooled=True)
    assert given == {"input": texts}


@pytest.mark.parametrize(
    ("more", "is_pooled"),
    [({"input": [1]}, True), ({"truncation_side": "left"}, True), ({}, False), ({"input_type": "poem"}, True)],
)
def test_a_prefix_that_would_be_applied_wrongly_is_refused(more, is_pooled):
    with pytest.raises(UsageError, match="prefix"):
        add_prefix({"input": "a", "input_type": "query"} | more, SETTINGS, is_pooled=is_pooled)


@pytest.mark.parametrize(
    ("given", "tokens", "side"),
    [
        ({"truncate": True}, -1, "right"),
        ({"truncate": "START"}, -1, "left"),
        ({"truncate_prompt_tokens": 9}, 9, "right"),
    ],
)
def test_each_way_to_truncate_becomes_that_of_vllm(given, tokens, side):
    spell_truncation(given, 512)
    assert given == {"truncate_prompt_tokens": tokens, "truncation_side": side}
