"""The sampling settings that ``transformers serve`` gets."""

import json

import pytest

from agent.features.model_servers.workers.engines.transformers_sampling import TransformersSampling
from agent.foundation.errors import UsageError

CREATIVE = {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.9}
PLAIN = {"temperature": 1.0, "top_k": 50, "top_p": 1.0}
CONFIG = {"vocab_size": 1000}


@pytest.mark.parametrize(
    ("own", "asked", "expected"),
    [
        ({}, {}, PLAIN | {"do_sample": False}),
        ({}, {"temperature": 0.7}, PLAIN | {"do_sample": True}),
        ({}, {"top_p": 0.5}, PLAIN | {"do_sample": True}),
        ({}, {"temperature": 0, "top_p": 0.5}, PLAIN | {"do_sample": False}),
        (CREATIVE, {}, CREATIVE),
        (CREATIVE, {"temperature": 0}, CREATIVE | {"do_sample": False}),
        ({"do_sample": True, "temperature": 0}, {}, PLAIN | {"do_sample": False}),
    ],
)
def test_a_request_samples_as_it_asks_or_else_as_its_model_does(own, asked, expected):
    assert json.loads(TransformersSampling(CONFIG, own).make_generation_config(asked)) == expected


def test_a_model_without_the_file_keeps_its_end_of_text():
    config = {"bos_token_id": 1, "eos_token_id": None, "text_config": {"eos_token_id": [2, 3]}}
    written = json.loads(TransformersSampling(config, {}).make_file_for_batching())
    assert (written["bos_token_id"], written["eos_token_id"], written["do_sample"]) == (1, [2, 3], True)


@pytest.mark.parametrize(
    "asked",
    [
        *({"temperature": value} for value in (-1, 2.5, [1], "1", True)),
        {"top_p": -1},
        {"seed": 1 << 64},
        *({"logit_bias": value} for value in ({"1000": 5}, {"504": 1e39}, {"x": 1}, [504])),
    ],
)
def test_a_value_that_the_engine_mishandles_is_refused(asked):
    with pytest.raises(UsageError):
        TransformersSampling(CONFIG, {}).correct_values(asked)


def test_a_tiny_temperature_is_greedy_and_biases_are_floats():
    request = {"temperature": 1e-45, "logit_bias": {"999": -100}}
    TransformersSampling(CONFIG, {}).correct_values(request)
    assert json.dumps(request) == '{"temperature": 0, "logit_bias": {"999": -100.0}}'
