"""Requests for embeddings and relevance are checked before a model sees them."""

import pytest

from agent.features.language.logic.encoder_request import read_embedding_request, read_rerank_request
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED, GENERATE, check_task


def test_texts_and_tokens_come_alone_or_in_lists() -> None:
    found = [
        read_embedding_request({"model": "m", "input": given}).texts
        for given in ("a", ["a", "b"], [1, 2], [[1, 2], [3]], ["a", [3]], [])
    ]
    assert found == [("a",), ("a", "b"), ((1, 2),), ((1, 2), (3,)), ("a", (3,)), ()]
    asked = read_embedding_request({"input": "a", "encoding_format": "base64", "dimensions": 8, "user": None})
    assert (asked.is_base64, asked.dimensions) == (True, 8)


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({}, "has no input"),
        ({"input": None}, "has no input"),
        ({"input": 5}, "input is not a list of texts"),
        ({"input": ["a", None]}, r"input\[1\] is neither a text nor a list of tokens"),
        ({"input": [[]]}, r"input\[0\] is neither"),
        ({"input": [True]}, r"input\[0\] is neither"),
        ({"input": [1, -1]}, r"input\[0\] is neither"),
        ({"input": ["a"] * 2049}, "2049 texts; the limit is 2048"),
        ({"input": "a", "encoding_format": "int8"}, "encoding_format is neither float nor base64"),
        ({"input": "a", "dimensions": 0}, "dimensions is not a whole number from 1"),
        ({"input": "a", "instruction": "query"}, "'instruction' is not supported"),
        ([], "not a JSON object"),
    ],
)
def test_what_is_wrong_with_an_embedding_request_is_named(given: object, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        read_embedding_request(given)


def test_documents_may_be_objects_with_text() -> None:
    asked = read_rerank_request({"query": "q", "documents": ["a", {"text": "b"}], "top_n": 1})
    assert (asked.documents, asked.top_n, asked.has_documents) == (("a", "b"), 1, False)
    for given, told in (
        ({"documents": []}, "has no query"),
        ({"query": 1, "documents": []}, "query is not a text"),
        ({"query": "q", "documents": [{"title": "b"}]}, r"documents\[0\] is neither"),
        ({"query": "q", "documents": [], "return_documents": 1}, "neither true nor false"),
    ):
        with pytest.raises(UsageError, match=told):
            read_rerank_request(given)


def test_a_request_for_another_kind_of_model_is_told_where_to_go() -> None:
    check_task({}, GENERATE)
    with pytest.raises(UsageError, match=r"turns texts into vectors; send .* to /v1/embeddings"):
        check_task({"messages": []}, EMBED)
    with pytest.raises(UsageError, match=r"generates text; .* /v1/chat/completions"):
        check_task({"task": EMBED}, GENERATE)
