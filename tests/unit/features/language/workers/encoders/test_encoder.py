"""Vectors are pooled as sentence-transformers does, whatever runs beside a text."""

import json

import numpy as np
import pytest

from agent.features.language.workers.encoders.encoder import (
    NOTE,
    POOLING,
    Encoder,
    EncoderSettings,
    Tokens,
    read_settings,
)
from agent.foundation.errors import UsageError
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import ModelSession
from tests.unit.workers.small_encoder import WIDTH, small_encoder


def encoder(task: str = "embedding", **settings) -> Encoder:
    model = ModelSession(small_encoder(task), "small", "1", ())
    return Encoder(model, EncoderSettings(task, 12, 0, **settings))


SHORT, LONG = Tokens((2, 5, 3), (0, 0, 0)), Tokens((2, 5, 6, 7, 8, 9, 3), (0,) * 7)


def test_each_way_of_pooling_ignores_what_pads_a_text() -> None:
    random = np.random.default_rng(1)
    found = random.normal(size=(2, 4, 3)).astype(np.float32)
    text = found[0, :2]
    expected = {
        "cls": text[0],
        "lasttoken": text[1],
        "max": text.max(0),
        "mean": text.mean(0),
        "mean_sqrt_len_tokens": text.sum(0) / np.sqrt(2),
        "weightedmean": (text[0] + 2 * text[1]) / 3,
    }
    mask = np.array([[1, 1, 0, 0], [1, 1, 1, 1]])
    for name, pool in POOLING.items():
        assert pool(found, mask)[0] == pytest.approx(expected.pop(name), rel=1e-5), name
    assert not expected


@pytest.mark.parametrize("task", ["embedding", "rerank"])
def test_an_answer_does_not_depend_on_the_texts_beside_it(task: str) -> None:
    model = encoder(task)
    together = model.run([SHORT, LONG])
    for text, found in zip((SHORT, LONG), together, strict=True):
        assert model.run([text])[0] == pytest.approx(found, abs=1e-6)
    assert not model.differs_together(SHORT, LONG)
    assert together.shape == (2, model.width) == (2, WIDTH if task == "embedding" else 1)


def test_scores_are_mapped_to_0_to_1_unless_the_model_says_otherwise() -> None:
    (plain,), (mapped,) = (encoder("rerank", is_sigmoid=is_sigmoid).run([LONG]) for is_sigmoid in (False, True))
    assert mapped == pytest.approx(1 / (1 + np.exp(-plain)), rel=1e-5)


def test_vectors_are_cut_where_the_model_allows_it_and_stay_normalized() -> None:
    model = encoder(is_normalized=True, dimensions=(4,), pooling=("cls", "mean"))
    assert model.width == 2 * WIDTH
    (vector,) = model.run([LONG])
    for wanted in (None, 4, 16):
        model.check_dimensions(wanted)
        found = model.finished(vector, wanted)
        assert (len(found), np.linalg.norm(found)) == (wanted or 16, pytest.approx(1))
    with pytest.raises(UsageError, match="dimensions is 5, and vectors of this model have 4 or 16"):
        model.check_dimensions(5)
    encoder(dimensions=None).check_dimensions(5)
    with pytest.raises(UsageError, match="have up to 8"):
        encoder(dimensions=None).check_dimensions(9)


def test_what_is_no_encoder_is_refused() -> None:
    model = ModelSession(small_encoder("rerank"), "small", "1", ())
    with pytest.raises(LoadRefused, match="no output with 3 dimensions"):
        Encoder(model, EncoderSettings("embedding", 12, 0))
    known = {"task": "rerank", "context": 12, "pad": 0}
    assert read_settings({NOTE: json.dumps(known)}) == EncoderSettings("rerank", 12, 0)
    for wrong in ({**known, "task": "sing"}, {**known, "later": 1}, {**known, "pooling": ["best"]}, []):
        with pytest.raises(LoadRefused, match="settings cannot be read"):
            read_settings({NOTE: json.dumps(wrong)})
