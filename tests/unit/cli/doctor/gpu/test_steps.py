"""The verdicts on answers and devices that only a faulty or a working GPU would give."""

import math

import pytest

from agent.cli.doctor.gpu.steps import device_finding, logprob_difference, output_difference
from agent.wire.answers.models import LocalModel


def token(text: str, **alternatives: float) -> dict:
    top = [{"token": token, "logprob": logprob} for token, logprob in alternatives.items()]
    return {"token": text, "logprob": alternatives[text], "top_logprobs": top}


@pytest.mark.parametrize(
    ("found", "difference"),
    [([1, -4], 0), ([2, -4], 0.25), ([1, math.nan], math.inf), ([None, -4], math.inf), ([1], math.inf)],
)
def test_outputs_are_compared_with_the_largest_value(found: list, difference: float) -> None:
    assert output_difference(found, [1, -4]) == difference


@pytest.mark.parametrize(
    ("found", "difference"),
    [
        ([token("a", a=-1), token("c", c=-0.75)], 0.25),
        ([token("b", b=-1), token("z", z=-9)], 0.125),
        ([token("x", x=-3)], 2),
        ([token("z", z=-1)], math.inf),
        ([token("a", a=math.nan), token("c", c=-0.5)], math.inf),
        ([token("a", a=-1)], math.inf),
        ([], math.inf),
    ],
)
def test_texts_may_part_only_where_two_tokens_are_nearly_tied(found: list, difference: float) -> None:
    assert logprob_difference(found, [token("a", a=-1, b=-1.125, x=-3), token("c", c=-0.5)]) == difference


@pytest.mark.parametrize("device", ["gpu", "gpu and cpu", "cpu fallback", "cpu"])
def test_only_a_model_that_is_wholly_on_the_gpu_passes(device: str) -> None:
    assert device_finding(LocalModel(device=device, fallback="", providers=["any"])).ok == (device == "gpu")
