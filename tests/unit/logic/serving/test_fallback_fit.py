"""Which models can answer for each other."""

import pytest

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.fallback_fit import OTHER_KIND, OTHER_SPACE, find_misfit
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.model_signature import Signature, TensorSpec

CHAT = language_signature("m", "1", ())
ENCODER = language_signature("m", "1", (), "embedding")
UPSTREAM = language_signature("m", "1", [("upstream", "gpu")])


def model(inputs="x", shape=(-1, 4), output="y", width=2, **notes):
    specs = tuple(TensorSpec(name, DATATYPES["FP32"], shape) for name in inputs)
    return Signature("m", "1", specs, (TensorSpec(output, DATATYPES["FP32"], (-1, width)),), notes=tuple(notes.items()))


@pytest.mark.parametrize(
    ("first", "fallback", "reason"),
    [
        (CHAT, model(), OTHER_KIND),
        (CHAT, ENCODER, "tasks differ"),
        (ENCODER, ENCODER, OTHER_SPACE),
        (UPSTREAM, ENCODER, OTHER_SPACE),
        (model(output="embedding"), model(output="embedding"), OTHER_SPACE),
        (model(), model("z"), "no input 'x'"),
        (model(), model("xz"), "also needs the input 'z'"),
        (model(), model(shape=(1, 4)), "input 'x' has another"),
        (model(), model(width=3), "output 'y' has another"),
        (model(labels='["cat", "dog"]'), model(labels='["dog", "cat"]'), "mean something else"),
    ],
)
def test_a_misfit_is_named(first, fallback, reason):
    assert reason in find_misfit(first, fallback, has_same_weights=False)


def test_a_model_that_takes_as_much_fits_and_so_does_a_copy_of_an_encoder():
    assert not find_misfit(model(shape=(1, 4)), model(), has_same_weights=False)
    assert not find_misfit(UPSTREAM, CHAT, has_same_weights=False)
    assert not find_misfit(ENCODER, ENCODER, has_same_weights=True)
