"""Texts become all their tokens, are cut as the request says, or are refused with both lengths."""

import pytest

from agent.features.language.logic.encoder_request import Truncation, read_rerank_request
from agent.features.language.workers.encoders.encoder import EncoderSettings
from agent.features.language.workers.encoders.tokenizer import NOTE, EncoderTokenizer
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import PromptTooLong
from agent.workers.runtime.exceptions import LoadRefused
from tests.unit.workers.small_encoder import small_tokenizer

NOTES = {NOTE: small_tokenizer().to_str()}


def tokenizer(**settings) -> EncoderTokenizer:
    return EncoderTokenizer(NOTES, EncoderSettings("embedding", 12, 0, **settings))


def test_texts_pairs_and_tokens() -> None:
    found = tokenizer().texts(["The trucks", (2, 5, 6, 3), ""])
    assert [list(tokens.ids) for tokens in found] == [[2, 4, 5, 10, 3], [2, 5, 6, 3], [2, 3]]
    (pair,) = tokenizer().pairs("truck", ["brings parcels"])
    assert (pair.ids, pair.types) == ([2, 5, 3, 6, 7, 3], [0, 0, 0, 1, 1, 1])
    (prompted,) = tokenizer(prompt="paid ").texts(["truck"])
    assert prompted.ids == [2, 9, 5, 3]


def test_a_long_text_is_not_cut() -> None:
    assert len(tokenizer().texts(["truck " * 10])[0].ids) == 12
    with pytest.raises(PromptTooLong, match=r"^input has 13 tokens, and the model takes 12") as refused:
        tokenizer().texts(["truck " * 11])
    assert refused.value.code == "context_length_exceeded"
    with pytest.raises(PromptTooLong, match=r"input\[1\] has 13 tokens"):
        tokenizer().texts(["", (2, *[5] * 11, 3)])
    with pytest.raises(PromptTooLong, match=r"documents\[0\] with the query has 13 tokens"):
        tokenizer().pairs("truck " * 5, ["truck " * 5])
    with pytest.raises(PromptTooLong, match="has 300000 characters"):
        tokenizer().texts(["a" * 300_000])


def test_tokens_of_another_model_are_refused() -> None:
    with pytest.raises(UsageError, match="the token 11, and the model's last one is 10"):
        tokenizer().texts([(11,)])
    with pytest.raises(UsageError, match=r"own begin with \[2\] and end with \[3\].*LangChain"):
        tokenizer().texts([(5, 6)])
    with pytest.raises(LoadRefused, match="tokenizer cannot be read"):
        EncoderTokenizer({}, EncoderSettings("embedding", 12, 0))


def pair(query: str, document: str, **wanted) -> list[int]:
    asked = read_rerank_request({"query": query, "documents": [document], **wanted})
    return tokenizer().pairs(asked.query, asked.documents, asked.truncation)[0].ids


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("most", [11, 12])
def test_texts_and_pairs_are_cut_as_by_the_library(side: str, most: int) -> None:
    library, ours, cut = small_tokenizer(), tokenizer(), Truncation(most, side == "left")
    library.enable_truncation(most, direction=side)
    words = ["the", "truck", "brings", "parcels", "paid"] * 3
    for first in range(11):
        query = " ".join(words[:first])
        assert ours.texts([query], cut)[0].ids == library.encode(query).ids
        for second in range(11):
            document = " ".join(words[1 : 1 + second])
            (found,), wanted = ours.pairs(query, [document], cut), library.encode(query, document)
            assert (found.ids, found.types) == (wanted.ids, wanted.type_ids), (first, second)


@pytest.mark.parametrize(
    ("wanted", "kept"),
    [
        ({"truncate": True}, [6] + [7] * 7),
        ({"truncate": "END"}, [6] + [7] * 7),
        ({"truncate": "START"}, [7] * 7 + [9]),
        ({"truncate": True, "truncation_direction": "Left"}, [7] * 7 + [9]),
        ({"truncate_prompt_tokens": -1}, [6] + [7] * 7),
        ({"truncate_prompt_tokens": 6, "truncation_side": "left"}, [7, 9]),
        ({"max_tokens_per_doc": 2}, [6, 7]),
        ({"max_tokens_per_doc": 4096}, [6] + [7] * 7),
    ],
)
def test_each_spelling_cuts_a_long_document(wanted, kept: list[int]) -> None:
    assert pair("truck", "brings " + "parcels " * 20 + "paid", **wanted) == [2, 5, 3, *kept, 3]


def test_only_a_request_to_cut_cuts() -> None:
    for wanted in ({"truncate": False}, {"truncate": "NONE"}, {"truncation_side": "left"}, {"max_tokens_per_doc": 0}):
        with pytest.raises(PromptTooLong, match='send "truncate": true'):
            pair("truck", "parcels " * 20, **wanted)
    for name, value in {
        "truncate": 1,
        "truncation_side": "up",
        "truncate_prompt_tokens": 4,
        "max_tokens_per_doc": -1,
    }.items():
        with pytest.raises(UsageError, match=f"^{name} is "):
            pair("truck", "parcels", **{name: value})
    assert pair("the truck", "paid", max_tokens_per_query=1) == [2, 4, 3, 9, 3]
    long, given = tokenizer().texts(["truck " * 50_000, (2, *[5] * 11, 3)], Truncation())
    assert (len(long.ids), len(given.ids)) == (12, 12)


def test_the_model_s_prompt_stays_when_the_beginning_is_cut() -> None:
    for text in ("truck " * 20 + "the", "truck " * 50_000 + "the"):
        (found,) = tokenizer(prompt="paid ").texts([text], Truncation(5, is_left=True))
        assert found.ids == [2, 9, 5, 4, 3]
