"""Labels of the request get the scores that transformers' pipeline gives them."""

import json
from typing import Any

import pytest
import transformers

from agent.features.pipelines.workers.pipeline import SETTINGS, TOKENIZER
from agent.features.pipelines.workers.zero_shot import LABELS_MAX, ZeroShotClassification
from agent.foundation.errors import UsageError
from agent.workers.runtime.exceptions import Terminated
from tests.unit.workers.small_pipelines import CONTEXT, TEXT, asked, collected, converted, labels, like, text_folder

pytestmark = pytest.mark.slow

TASK = "zero-shot-classification"
LABELS = ["truck", "parcels", "Zoe"]


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[Any, Any]:
    classes = labels("contradiction", "neutral", "ENTAILMENT")
    folder = text_folder(tmp_path_factory.mktemp("inference"), "BertForSequenceClassification", **classes)
    return converted(TASK, folder), transformers.pipeline(TASK, str(folder))


def changed(ours: Any, **settings: Any) -> ZeroShotClassification:
    """Return the same graph with other settings, which saves an export."""
    notes = {SETTINGS: json.dumps(ours.settings | settings), TOKENIZER: ours.tokenizer.to_str()}
    return ZeroShotClassification(notes, ours.sessions)


@pytest.mark.parametrize("given", [LABELS, ["truck"], " truck, parcels,,Zoe", ["a, b", "{}", "{0.x}", ""]])
@pytest.mark.parametrize(
    "options", [{}, {"multi_label": True}, {"hypothesis_template": "{}?"}, {"hypothesis_template": "{{to}} {0}."}]
)
def test_labels_are_rated_as_by_transformers(both: Any, given: Any, options: dict) -> None:
    ours, theirs = both
    assert ours.answer(TEXT, given, **options) == like(theirs(TEXT, given, **options))


@pytest.mark.parametrize("side", ["right", "left"])
def test_only_the_text_is_truncated(both: Any, side: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = changed(both[0], truncation_side=side), both[1]
    monkeypatch.setattr(theirs.tokenizer, "truncation_side", side)
    options = {"candidate_labels": LABELS, "hypothesis_template": "the truck " * 15 + "{}"}
    assert ours.answer(TEXT * 9, **options, truncation=True) == like(theirs(TEXT * 9, **options))


@pytest.mark.parametrize("order", [("entailment", "neutral", "contradiction"), ("not_entailment", "entails", "other")])
def test_the_classes_may_have_any_order(both: Any, order: tuple, monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = changed(both[0], labels=order), both[1]
    monkeypatch.setattr(theirs.model.config, "label2id", labels(*order)["label2id"])
    assert ours.answer(TEXT, LABELS, multi_label=True) == like(theirs(TEXT, LABELS, multi_label=True))


@pytest.mark.parametrize(
    ("given", "told"),
    [
        *(
            ({"candidate_labels": labels}, "not a list of one or more texts")
            for labels in ([], " , ", None, 7, [1], {"a": 1})
        ),
        ({"candidate_labels": ["a"] * (LABELS_MAX + 1)}, "the limit is 1000"),
        *(
            ({"hypothesis_template": template}, "not a sentence with one {}")
            for template in (
                "",
                "It is",
                "{{}}",
                "{} {}",
                "{",
                "{}}",
                "{label}",
                "{0.__class__}",
                "{:>9999999999}",
                "{!r}",
            )
        ),
        ({"hypothesis_template": "a" * 10_000 + "{}"}, "not a sentence with one {}"),
        ({"text": ""}, "the text is empty"),
        ({"text": TEXT * 9}, f"the model takes {CONTEXT}; send truncation=true"),
        ({"candidate_labels": ["truck " * CONTEXT], "truncation": True}, "leaves no room for the text"),
    ],
)
def test_what_cannot_be_answered_is_refused(both: Any, given: dict, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        both[0].answer(**{"text": TEXT, "candidate_labels": LABELS, **given})


def test_many_labels_are_given_up_when_nobody_waits(both: Any) -> None:
    ours, runs = changed(both[0]), []

    def check() -> None:
        runs.append(1)
        if len(runs) == 3:
            raise Terminated("nobody waits")

    ours.request.check = check
    with pytest.raises(Terminated):
        ours.answer(TEXT, ["truck"] * LABELS_MAX)


def test_a_list_is_rated_as_by_transformers(both: Any) -> None:
    ours, theirs = both
    texts = [TEXT[at:] for at in range(0, 40, 5)]
    assert asked(ours, json={"text": texts, "candidate_labels": LABELS}) == like(theirs(texts, LABELS))


def test_a_text_is_collected_with_its_best_label(both: Any) -> None:
    ours, theirs = both
    cells = {"text": TEXT, "candidate_labels": LABELS}
    assert collected(ours, json=cells) == [(cells, theirs(TEXT, LABELS)["labels"][0])]
