"""Headers of safetensors files that the format's own library has written."""

import json

import numpy as np
import pytest
from safetensors.numpy import save

from agent.foundation.errors import Malformed
from agent.logic.training.parameter_header import header_of
from agent.logic.training.safetensors_header import parse_tensor_file


def test_tensors_are_where_the_library_has_put_them() -> None:
    tensors = {"b": np.arange(6, dtype=np.float16).reshape(2, 3), "a": np.array([True, False]), "c": np.int64(7)}
    content = save({name: np.asarray(tensor) for name, tensor in tensors.items()}, {"format": "pt"})
    found = parse_tensor_file(content)
    found.check_size(len(content))
    assert not found.is_from_a_job
    types = {"F16": np.float16, "BOOL": bool, "I64": np.int64}
    for name, wanted in tensors.items():
        one = found.tensors[name]
        values = np.frombuffer(content[one.start : one.end], types[one.dtype])
        assert np.array_equal(values.reshape(one.shape), wanted)
    with pytest.raises(Malformed, match="cut off after"):
        found.check_size(len(content) - 1)


def test_parameters_of_a_job_are_recognised() -> None:
    assert parse_tensor_file(header_of("code/1", {"a": (2,)})[0]).is_from_a_job


def entry(**changes: object) -> bytes:
    header = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]} | changes
    text = json.dumps({"a": header}).encode()
    return len(text).to_bytes(8, "little") + text


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (b"", "does not begin with"),
        (b"version https://git-lfs.github.com/spec/v1\n", "does not begin with"),
        (b"\x02\0\0\0\0\0\0\0{}", "no tensors"),
        (b"\x02\0\0\0\0\0\0\0[]", "damaged"),
        (entry(data_offsets=[0, 9]), "damaged"),
        (entry(shape=[-2]), "damaged"),
        (entry(shape="x"), "damaged"),
        (entry(dtype="F8_E4M3"), "'a' is of type F8_E4M3; models are trained in F64"),
    ],
)
def test_other_files_are_refused(content: bytes, told: str) -> None:
    with pytest.raises(Malformed, match=told):
        parse_tensor_file(content)
