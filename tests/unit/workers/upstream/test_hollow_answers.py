"""Status 200 alone does not make an answer."""

from contextlib import aclosing

import pytest

from agent.serving.language.tasks import RERANK
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers.upstream.test_model_server_requests import QUESTION, answering

TEXTS = {"task": "embedding", "input": ["a", "b"]}
DOCUMENTS = {"task": RERANK, "query": "a", "documents": ["b"]}
VECTOR = {"embedding": [0.0, 1.0]}


@pytest.mark.parametrize(
    ("question", "answer", "failure"),
    [
        (TEXTS, {"data": [VECTOR, {"embedding": "AAAAAA=="}]}, 0),
        (TEXTS | {"input": "a"}, {"data": [VECTOR]}, 0),
        (TEXTS, {"data": [VECTOR]}, 502),
        (TEXTS, {"data": []}, 502),
        (TEXTS, {"data": [VECTOR, {"embedding": [None, None]}]}, 502),
        (DOCUMENTS, {"results": [{"relevance_score": 0}]}, 0),
        (DOCUMENTS, {"results": [{"relevance_score": None}]}, 502),
        (QUESTION, {"choices": []}, 502),
    ],
)
async def test_an_answer_without_its_vectors_scores_or_choices_has_failed(question, answer, failure):
    with SmallModelServer("llama3.2:3b") as small:
        small.refusal = 200, answer
        async with answering(small) as (worker, _), aclosing(worker.ask(**question)) as replies:
            assert (await anext(replies)).ran.error_status == failure
