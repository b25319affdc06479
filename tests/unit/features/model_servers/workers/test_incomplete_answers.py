"""Status 200 alone does not make an answer."""

from contextlib import aclosing

import pytest

from agent.features.model_servers.workers.incomplete_answers import VectorLengths
from agent.logic.serving.language_tasks import RERANK
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import QUESTION, answering

TEXTS = {"task": "embedding", "input": ["a", "b"]}
DOCUMENTS = {"task": RERANK, "query": "a", "documents": ["b"]}
EMPTY = {"choices": [{"message": {"content": ""}, "finish_reason": "stop"}], "usage": {"prompt_tokens": 3}}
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
        (DOCUMENTS | {"top_n": 0}, {"results": []}, 0),
        (TEXTS, {"data": [VECTOR, {"embedding": "AADAfwAAwH8="}]}, 502),
        (TEXTS | {"embed_dtype": "fp8_e4m3"}, {"data": [VECTOR, {"embedding": "AADAfwAAwH8="}]}, 0),
        (TEXTS, {"data": [{"embedding": [0.0, 0.0]}] * 2}, 502),
        (QUESTION, EMPTY, 502),
        (QUESTION | {"stop": ["a"]}, EMPTY, 0),
        (QUESTION, EMPTY | {"usage": {"prompt_tokens": 3, "completion_tokens": 1}}, 0),
        (QUESTION, {"choices": []}, 502),
    ],
)
async def test_an_answer_without_its_vectors_scores_or_choices_has_failed(question, answer, failure):
    with SmallModelServer("llama3.2:3b") as small:
        small.refusal = 200, answer
        async with answering(small) as (worker, _), aclosing(worker.ask(**question)) as replies:
            assert (await anext(replies)).ran.error_status == failure


@pytest.mark.parametrize(("status", "failure"), [(402, 502), (408, 502), (424, 502), (422, 0)])
async def test_a_status_below_500_can_be_the_fault_of_the_server(status, failure):
    with SmallModelServer("llama3.2:3b") as small:
        small.refusal = status, {"error": "no"}
        async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION)) as replies:
            reply = await anext(replies)
    assert (reply.status, reply.ran.error_status) == (status, failure)


def test_servers_must_agree_on_the_length_of_vectors():
    lengths = VectorLengths()
    text = {"input": "a"}
    longer = {"data": [{"embedding": [1.0, 2.0, 3.0]}]}
    assert not lengths.find_mismatch("first", text, {"data": [VECTOR]})
    assert "3 numbers, but the first from first had 2" in lengths.find_mismatch("second", text, longer)
    assert not lengths.find_mismatch("second", text | {"dimensions": 3}, longer)
    assert lengths.find_mismatch("first", text, longer)
    assert not lengths.find_mismatch("second", text, {"data": [VECTOR]})


@pytest.mark.parametrize("option", [{"input_type": "query"}, {"dimensions": 2}, {"pooling": {"type": "mean"}}], ids=str)
def test_the_length_of_vectors_is_also_compared_among_requests_with_the_same_options(option):
    lengths = VectorLengths()
    text = {"input": "a"} | option
    assert not lengths.find_mismatch("first", text, {"data": [VECTOR]})
    assert lengths.find_mismatch("second", text, {"data": [{"embedding": [1.0, 2.0, 3.0]}]})
