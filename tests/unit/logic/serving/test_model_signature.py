"""Signatures, their JSON forms and the datatype table."""

import json
from dataclasses import replace

import pytest

from agent.foundation.errors import Malformed
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import BATCH_ROWS_MAX, FREE, Signature, TensorSpec, signature_of_metadata

SIGNATURE = Signature(
    "m", "3", (TensorSpec("x", DATATYPES["FP32"], (FREE, 2)),), (TensorSpec("label", DATATYPES["BYTES"], ()),)
)


def test_metadata_is_the_protocols_and_reads_back() -> None:
    assert json.loads(SIGNATURE.metadata()) == {
        "name": "m",
        "versions": ["3"],
        "platform": "onnx_onnxv1",
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1, 2]}],
        "outputs": [{"name": "label", "datatype": "BYTES", "shape": []}],
    }
    assert signature_of_metadata(SIGNATURE.metadata()) == SIGNATURE
    noted = replace(SIGNATURE, notes=(("names", "{0: 'cat'}"), ("stride", "32")))
    assert json.loads(noted.metadata())["parameters"] == {"names": "{0: 'cat'}", "stride": "32"}
    assert signature_of_metadata(noted.metadata()) == noted


def spec(name: str, *shape: int) -> TensorSpec:
    return TensorSpec(name, DATATYPES["FP32"], shape)


@pytest.mark.parametrize(
    ("inputs", "outputs", "has"),
    [
        ([spec("x", FREE, 3)], [spec("y", FREE)], True),
        ([spec("x", FREE, 3), spec("n", 2)], [spec("y", FREE)], False),
        ([spec("x", FREE, 3)], [spec("y", 1, FREE)], False),
        ([spec("x", FREE, 3), spec("n")], [spec("y", FREE)], False),
        ([], [spec("y", FREE)], False),
    ],
)
def test_every_input_and_output_must_leave_its_first_dimension_free(
    inputs: list[TensorSpec], outputs: list[TensorSpec], *, has: bool
) -> None:
    assert Signature("m", "1", tuple(inputs), tuple(outputs)).takes_batches is has


def test_dimensions_are_told_without_the_batch_where_the_request_may_choose_one() -> None:
    """Triton's ONNX backend does the same, and ``perf_analyzer -b 8`` requires it."""
    model = Signature("m", "1", (spec("x", FREE, 3, 224, 224),), (spec("y", FREE),))
    config = model.configuration(16 << 20)
    assert config["max_batch_size"] == 27, "more images do not fit a request"
    assert [tensor["dims"] for tensor in config["input"] + config["output"]] == [[3, 224, 224], [1]]
    assert model.description()["inputs"][0]["shape"] == [-1, 3, 224, 224]
    small = Signature("m", "1", (spec("x", FREE, FREE),), (spec("y", FREE, 2),))
    assert small.configuration(16 << 20)["max_batch_size"] == BATCH_ROWS_MAX
    assert small.configuration(1)["max_batch_size"] == 1


def test_single_numbers_have_a_dimension_that_the_model_does_without() -> None:
    """Triton's ONNX backend does the same."""
    rows = Signature("m", "1", (spec("x", FREE),), (spec("y", FREE, 2),)).configuration(1)
    assert rows["input"][0] | {"name": ""} == {
        "name": "",
        "data_type": "TYPE_FP32",
        "dims": [1],
        "reshape": {"shape": []},
        "format": "FORMAT_NONE",
    }
    assert "reshape" not in rows["output"][0]
    assert SIGNATURE.configuration(1)["output"][0]["dims"] == [1]


def test_config_words_types_as_triton_does() -> None:
    config = json.loads(SIGNATURE.config(1 << 20))
    assert config["max_batch_size"] == 0
    assert config["input"] == [{"name": "x", "data_type": "TYPE_FP32", "dims": [-1, 2], "format": "FORMAT_NONE"}]
    assert config["output"][0]["data_type"] == "TYPE_STRING"


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"name": "m", "versions": []}', "7"])
def test_other_texts_are_malformed(text: str) -> None:
    with pytest.raises(Malformed):
        signature_of_metadata(text)


def test_other_versions_are_named_after_the_one_that_is_described() -> None:
    one = Signature("m", "3", (), (), others=("1", "2"))
    assert one.description()["versions"] == ["3", "1", "2"]
    assert one.configuration(1)["version_policy"] == {"specific": {"versions": ["3", "1", "2"]}}
    assert signature_of_metadata(one.metadata()) == Signature("m", "3", (), ())


@pytest.mark.parametrize(
    ("shape", "told"),
    [
        ((FREE, 3, 224, 224), "FORMAT_NCHW"),
        ((FREE, FREE, FREE, 3), "FORMAT_NHWC"),
        ((1, 28, 28), "FORMAT_NCHW"),
        ((FREE, 16), "FORMAT_NONE"),
        ((FREE, 7, 8, 9), "FORMAT_NONE"),
    ],
)
def test_clients_hear_where_an_image_has_its_channels(shape: tuple[int, ...], told: str) -> None:
    batch = shape[:1] if shape[0] == FREE else (1,)
    model = Signature(
        "m", "1", (TensorSpec("x", DATATYPES["FP32"], shape),), (TensorSpec("y", DATATYPES["FP32"], (*batch, 10)),)
    )
    assert model.configuration(1 << 20)["input"][0]["format"] == told


def test_a_client_may_have_set_the_largest_batch() -> None:
    specs = (TensorSpec("x", DATATYPES["FP32"], (FREE, 2)),)
    model = Signature("m", "1", specs, specs, batch_max=700)
    assert model.configuration(1 << 20)["max_batch_size"] == 700
    alone = replace(SIGNATURE, batch_max=700)
    assert alone.configuration(1 << 20)["max_batch_size"] == 0, "it takes no batches"
