"""A text gets the scores of transformers, and the same bits whichever texts share its run; also with 8 bits."""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from agent.features.pipelines.workers.export.conversion import WEIGHTS, compare_rounded, load_converted, round_converted
from agent.features.pipelines.workers.export.text_models import TextModel
from tests.unit.workers.small_pipelines import CONTEXT, TEXT, converted, like, text_folder

pytestmark = pytest.mark.slow

SIZES = {"hidden_size": 192, "intermediate_size": 200, "num_hidden_layers": 2, "initializer_range": 0.07}
"""Large enough to be rounded."""
FURTHER = (
    ("token-classification", "BertForTokenClassification"),
    ("text-classification", "ElectraForSequenceClassification"),
    ("text-classification", "CamembertForSequenceClassification"),
    ("question-answering", "XLMRobertaForQuestionAnswering"),
)


@pytest.mark.parametrize(
    ("task", "architecture"),
    [
        ("text-classification", "RobertaForSequenceClassification"),
        *(pytest.param(*case, marks=pytest.mark.prove) for case in FURTHER),
    ],
)
def test_a_batch_changes_no_bit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str, architecture: str) -> None:
    exact = converted(task, text_folder(tmp_path, architecture, **SIZES))
    (small := tmp_path / "int8").mkdir()
    round_converted(tmp_path / "converted", small)
    assert (small / WEIGHTS).stat().st_size < 0.4 * (tmp_path / "converted" / WEIGHTS).stat().st_size
    rounded, original = load_converted(small), TextModel(task, tmp_path)
    assert compare_rounded(original, rounded).startswith("with int8: the same best choice at")
    texts = ["a <pad> b", *(TEXT[at:] for at in range(0, 60, 3)), "<pad>"]
    inputs = [exact.feeds(exact.truncated(exact.tokens(text), CONTEXT)) for text in texts]
    wanted = original._model(**original._tokenizer(texts[0], return_tensors="pt"))[0].tolist()
    assert exact.run(inputs[0])[0].tolist() == like(wanted)
    assert 0 < np.abs(rounded.run(inputs[0])[0] - wanted).max() < 0.1
    for pipeline in (exact, rounded):
        alone = [*map(pipeline.run, inputs)]  # as older sites run it
        monkeypatch.setattr(pipeline.sessions[0], "run_named", runs := Mock(wraps=pipeline.sessions[0].run_named))
        np.testing.assert_equal([*pipeline.run_texts(inputs)], alone)
        np.testing.assert_equal([*pipeline.run_texts(inputs[::-1])], alone[::-1])
        assert runs.call_count <= 6


def test_another_architecture_reads_the_texts_of_a_list_one_by_one(tmp_path: Path) -> None:
    pipeline = converted("text-classification", text_folder(tmp_path, "AlbertForSequenceClassification"))
    assert not pipeline.makes_batches
    assert pipeline.answer_list([{"text": TEXT}, {"text": "to"}]) == pipeline.answer(TEXT) + pipeline.answer("to")
