"""Tokens are labeled and grouped as by transformers' pipeline."""

from typing import Any

import pytest
import transformers

from agent.features.pipelines.workers.named_entities import STRATEGIES
from agent.foundation.errors import UsageError
from tests.unit.workers.small_pipelines import TEXT, asked, collected, converted, labels, like, text_folder

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Tokenizer does not support real words")]


@pytest.fixture(scope="module", params=["Bert", "Roberta"])
def both(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = text_folder(
        tmp_path_factory.mktemp("names"),
        f"{request.param}ForTokenClassification",
        **labels("O", "B-PER", "I-PER", "I-LOC", "DATE"),
    )
    return converted("token-classification", folder), transformers.pipeline("token-classification", str(folder))


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("options", [{}, {"ignore_labels": []}])
def test_entities_are_those_of_transformers(both: Any, strategy: str, options: dict) -> None:
    ours, theirs = both
    wanted = theirs(TEXT, aggregation_strategy=strategy, **options)
    assert wanted
    assert ours.answer(TEXT, aggregation_strategy=strategy, **options) == like(wanted)


@pytest.mark.parametrize("strategy", STRATEGIES[1:])
def test_a_long_text_is_read_in_overlapping_parts(both: Any, strategy: str) -> None:
    ours, theirs = both
    text, options = f"{TEXT} " * 7, {"aggregation_strategy": strategy, "stride": 9}
    found = ours.answer(text, **options)
    assert found == like(theirs(text, **options))
    assert found[-1]["end"] > len(text) - len(TEXT)


def test_a_long_text_does_not_lose_its_end_silently(both: Any) -> None:
    with pytest.raises(UsageError, match="send stride=12"):
        both[0].answer(TEXT * 7)
    with pytest.raises(UsageError, match="stride is not from 0 to 24"):
        both[0].answer(TEXT * 7, stride=47)
    assert both[0].answer("", aggregation_strategy="first") == []


def test_a_list_gets_the_entities_of_transformers(both: Any) -> None:
    ours, theirs = both
    texts, options = [TEXT, f"{TEXT} " * 20, "to Zoe"], {"aggregation_strategy": "simple", "stride": 9}
    assert asked(ours, json={"text": texts, **options}) == like(theirs(texts, **options))


def test_entities_are_not_collected(both: Any) -> None:
    with pytest.raises(UsageError, match="no label fits"):
        collected(both[0], json={"text": "who"})
