"""Answers are the passages that transformers chooses.

Version 5 has no pipeline for this task, but the same choice of passages in its pipeline for documents.
"""

from collections import Counter
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from transformers.pipelines.document_question_answering import select_starts_ends

from agent.features.pipelines.workers.question_answering import ANSWERS_MAX
from agent.foundation.errors import UsageError
from tests.unit.workers.small_pipelines import CONTEXT, TEXT, asked, collected, converted, like, text_folder

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return text_folder(tmp_path_factory.mktemp("reader"), "BertForQuestionAnswering")


@pytest.fixture(scope="module")
def ours(folder: Any) -> Any:
    return converted("question-answering", folder)


def best_passages(folder: Any, context: str, top_k: int, length: int) -> tuple[list, float]:
    model = transformers.AutoModelForQuestionAnswering.from_pretrained(folder)
    parts = transformers.AutoTokenizer.from_pretrained(folder)(
        "Who?", context, truncation="only_second", stride=CONTEXT // 2, return_overflowing_tokens=True
    )
    scores, impossible = Counter(), 1.0
    for part in parts.encodings:
        with torch.inference_mode():
            found = model(torch.tensor([part.ids]), token_type_ids=torch.tensor([part.type_ids]))
        masked = np.array([[False, *(sequence != 1 for sequence in part.sequence_ids[1:])]], int)
        *spans, impossible = select_starts_ends(
            found.start_logits.numpy(), found.end_logits.numpy(), masked, None, impossible, 2 * top_k + 10, True, length
        )
        for first, last, score in zip(*spans, strict=True):
            if not score:  # of the class token, if there are few passages
                continue
            start, end = (part.word_to_chars(part.token_to_word(at), 1) for at in (first, last))
            scores[context[start[0] : end[1]].lower()] += float(score)
    return scores.most_common(top_k), impossible


@pytest.mark.parametrize(("repeats", "top_k", "length"), [(1, 2, 15), (6, 5, 15), (6, 3, 2)])
def test_the_best_passages_are_found(folder: Any, ours: Any, repeats: int, top_k: int, length: int) -> None:
    context = f"{TEXT} " * repeats
    found = ours.answer("Who?", context, top_k=top_k, max_answer_len=length)
    wanted, _ = best_passages(folder, context, top_k, length)
    assert [[answer["answer"].lower(), answer["score"]] for answer in found] == like(wanted)
    assert all(answer["answer"] == context[answer["start"] : answer["end"]] for answer in found)


def test_one_answer_is_no_list_and_no_answer_is_an_empty_one(folder: Any, ours: Any) -> None:
    assert ours.answer("Who?", TEXT).keys() == {"score", "start", "end", "answer"}
    found = ours.answer("Who?", "The truck", top_k=9, handle_impossible_answer=True)
    _, impossible = best_passages(folder, "The truck", 1, 15)
    assert like({"score": impossible, "start": 0, "end": 0, "answer": ""}) in found


@pytest.mark.parametrize(
    ("question", "context", "told"),
    [(" ", TEXT, "question is empty"), ("Who?", "", "context is empty"), (TEXT * 3, TEXT * 9, "the limit is 12")],
)
def test_what_cannot_be_answered_is_refused(ours: Any, question: str, context: str, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        ours.answer(question, context)


def test_more_answers_than_the_limit_are_refused(ours: Any) -> None:
    with pytest.raises(UsageError, match="top_k"):
        ours.answer(TEXT, CONTEXT, top_k=ANSWERS_MAX + 1)


def test_several_questions_share_a_context(ours: Any) -> None:
    questions, context = ["Who?", "The truck?"], f"{TEXT} " * 4
    wanted = [ours.answer(question, context) for question in questions]
    assert asked(ours, json={"question": questions, "context": context}) == wanted


def test_a_question_is_collected_with_the_named_field(ours: Any) -> None:
    cells = {"question": "Who?", "context": TEXT}
    assert collected(ours, json=cells) == [(cells, None)]
    assert collected(ours, "answer", json=cells) == [(cells, ours.answer(**cells)["answer"])]
