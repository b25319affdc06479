"""Texts get the labels and scores that transformers' pipeline gives them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import transformers

from agent.features.pipelines.workers.classification import best_labels
from agent.features.pipelines.workers.export.original import label_settings
from agent.features.pipelines.workers.request_loop import PipelineRequests
from agent.features.pipelines.workers.texts import TEXT_CHARS_MAX
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import class_names
from tests.unit.workers.small_pipelines import CONTEXT, TEXT, asked, collected, converted, labels, like, text_folder

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[Any, Any]:
    path: Path = tmp_path_factory.mktemp("mood")
    folder = text_folder(path, "BertForSequenceClassification", **labels("sad", "calm", "glad"))
    return converted("text-classification", folder), transformers.pipeline("text-classification", str(folder))


@pytest.mark.parametrize(
    "options", [{}, {"top_k": 2}, {"top_k": None}, {"function_to_apply": "sigmoid"}, {"function_to_apply": "none"}]
)
@pytest.mark.parametrize("text", [TEXT, ""])
def test_a_text_is_classified_as_by_transformers(both: Any, text: str, options: dict) -> None:
    ours, theirs = both
    assert ours.answer(text, **options) == like(theirs(text, **options))


@pytest.mark.parametrize("options", [{}, {"top_k": 1}, {"top_k": None}])
@pytest.mark.parametrize("texts", [[TEXT], [TEXT[:at] for at in range(50)]])
def test_a_list_is_classified_as_by_transformers(both: Any, texts: list[str], options: dict) -> None:
    ours, theirs = both
    assert asked(ours, json={"text": texts, **options}) == like(theirs(texts, **options))


def test_texts_that_are_tokenized_again_get_the_same_answers(both, monkeypatch):
    monkeypatch.setattr("agent.features.pipelines.workers.texts.KEPT_TOKENS_MAX", 10)
    assert asked(both[0], json=["to", TEXT, "who"]) == like(both[1](["to", TEXT, "who"]))


def test_repeated_fields_are_a_list_and_a_single_value_holds_for_each_item(both: Any) -> None:
    ours, theirs = both
    wanted = like(theirs([{"text": "Who?", "text_pair": pair} for pair in (TEXT, "to")]))
    assert asked(ours, data={"text": "Who?", "text_pair": [TEXT, "to"]}) == wanted
    assert asked(ours, json={"text": ["Who?"] * 2, "text_pair": [TEXT, "to"]}) == wanted
    assert asked(ours, data={"text": '["a", "b"]'}) == like(theirs('["a", "b"]'))
    assert asked(ours, json=[]) == []


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"text": ["a", "b", TEXT * 9]}, "^at index 2 of the list: the text has .* send truncation=true"),
        ({"text": ["a", ["b"]]}, "^at index 1 of the list: text: expected a text in UTF-8, given a list"),
        ({"text": ["a"], "text_pair": ["b", "c"]}, "text has 1, text_pair has 2"),
        ({"text": [TEXT] * 200 + [TEXT * 9]}, "^at index 200 of the list"),
        ({"text": "a", "top_k": 0}, "top_k is not from 1"),
        ({"text": ["a"] * 1001}, "the limit is 1000"),
        ({"text": "a", "function_to_apply": ["none"]}, "expected a text in UTF-8, given a list"),
    ],
)
def test_a_wrong_list_is_refused_before_the_model_runs(both: Any, given: dict, told: str, monkeypatch) -> None:
    monkeypatch.setattr(both[0], "run_texts", None)
    with pytest.raises(UsageError, match=told):
        asked(both[0], json=given)


@pytest.mark.parametrize(("first", "second"), [(1, 1), (9, 0), (30, 1), (1, 30), (20, 30), (30, 20)])
def test_long_texts_and_pairs_are_truncated_as_by_transformers(both: Any, first: int, second: int) -> None:
    ours, theirs = both
    texts = {"text": TEXT * first} | ({"text_pair": f"Who? {TEXT}" * second} if second else {})
    options = {"truncation": True, "top_k": None}
    assert ours.answer(**texts, **options) == like(theirs(texts, **options))


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"text": TEXT * 9}, f"the model takes {CONTEXT}; send truncation=true"),
        ({"text": "a" * (TEXT_CHARS_MAX + 1), "truncation": True}, "send it in parts"),
        ({"text": "a", "top_k": 0}, "top_k is not from 1"),
        ({"text": "a", "function_to_apply": "tanh"}, "function_to_apply is none of softmax"),
    ],
)
def test_what_cannot_be_answered_is_refused(both: Any, given: dict, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        both[0].answer(**given)


@pytest.mark.parametrize(
    ("problem", "score"), [(None, 0.7311), ("multi_label_classification", 0.8808), ("regression", 2.0)]
)
def test_scores_are_those_that_the_model_was_trained_for(problem: str | None, score: float) -> None:
    settings = label_settings(transformers.BertConfig(problem_type=problem))
    found = best_labels(np.array([1.0, 2.0]), settings, 1, "")
    assert found == like([{"label": "LABEL_1", "score": score}])


def test_texts_are_collected_without_their_options(both: Any) -> None:
    ours, theirs = both
    row = {"text": TEXT}, theirs(TEXT)[0]["label"]
    assert collected(ours, json={"text": TEXT}) == collected(ours, json={"text": [TEXT]}) == [row]
    assert collected(ours, json={"text": [TEXT, TEXT], "top_k": 2}) == [row, row]
    pair = {"text": "who", "text_pair": "the truck"}
    assert collected(ours, json=pair) == [(pair, theirs(pair)["label"])]


def test_the_metadata_names_the_classes_that_labels_may_have(both: Any) -> None:
    ours, theirs = both
    assert class_names(PipelineRequests(ours, "m", "1", "site").signature.notes) == theirs.model.config.id2label
