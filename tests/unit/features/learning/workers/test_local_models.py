"""A candidate or a teacher gets a sample as the served version got it."""

import json

import numpy as np
import pytest

from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.local_models import _request
from agent.features.learning.workers.observations import read_observations
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.request import parse_request
from agent.workers.runtime.tensors import array_of

ANSWER = b'{"outputs": [{"name": "y", "datatype": "FP32", "shape": [1, 1], "data": [1]}]}'


@pytest.mark.parametrize(
    "shapes", [[(-1, 4)], [(-1, 12, 3)], [(-1, -1, 3)], [(-1, 1, 8, 8)], [(-1, 2), (-1, 3)], [(-1, 1), (-1, 3)]]
)
def test_tensors_get_their_shapes_back(shapes):
    specs = tuple(TensorSpec(name, DATATYPES["FP32"], shape) for name, shape in zip("ab", shapes, strict=False))
    signature = Signature("m", "1", specs, (TensorSpec("y", DATATYPES["FP32"], (-1, 1)),))
    random = np.random.default_rng(0)
    sent = {spec.name: random.integers(0, 99, [1, *(5 if n < 0 else n for n in spec.shape[1:])]) for spec in specs}
    inputs = [
        {"name": name, "datatype": "FP32", "shape": shape.shape, "data": shape.tolist()} for name, shape in sent.items()
    ]
    tapped = TappedRequest("r", "app", "m", "1", json.dumps({"inputs": inputs}).encode(), ANSWER)
    (seen,) = read_observations(tapped, signature, 0.0)
    again = _request(signature, seen.input)
    got = parse_request(again.body, len(again.header), signature).inputs
    assert [array_of(tensor, memoryview(again.body)).tolist() for tensor in got] == [
        tensor["data"] for tensor in inputs
    ]
