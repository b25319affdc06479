"""Signatures of functions, as the model's metadata tells them and as the gateway reads them."""

import json
import wave
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Annotated, Any, Literal, TypedDict

import numpy as np
import PIL.Image
import pytest
from numpy.typing import NDArray
from PIL.Image import Image

from agent.foundation.errors import UsageError
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.python_function_signature import Kinds, kinds_of, read_signature
from agent.logic.serving.request import parse_request


def read_page(image: Image, models, language: str = "en") -> list[str]: ...


def test_the_metadata_describes_what_a_person_sends_and_gets() -> None:
    found = read_signature(read_page, "reader", "2")
    assert found.takes_models
    assert json.loads(found.signature.metadata()) == {
        "name": "reader",
        "versions": ["2"],
        "platform": "python",
        "inputs": [
            {"name": "image", "datatype": "BYTES", "shape": [1]},
            {"name": "language", "datatype": "BYTES", "shape": [1]},
        ],
        "outputs": [{"name": "output", "datatype": "BYTES", "shape": [1]}],
        "parameters": {
            "inputs": '{"image":"image","language":"text"}',
            "outputs": '{"output":"json"}',
            "optional": '["language"]',
        },
    }
    told = signature_of_metadata(found.signature.metadata())
    assert kinds_of(told) == found.kinds
    assert found.kinds == Kinds({"image": "image", "language": "text"}, {"output": "json"}, frozenset({"language"}))


@pytest.mark.parametrize(
    ("annotation", "kind"),
    [
        (Image, "image"),
        (PIL.Image, "image"),
        ("Image", "image"),
        (wave.Wave_read, "audio"),
        (str, "text"),
        (str | None, "text"),
        (Annotated[bytes, "a PDF"], "file"),
        (dict[str, Any], "json"),
        (int | str, "json"),
        (list[str], "json"),
        (None, "json"),
    ],
)
def test_each_annotation_has_a_kind(annotation: Any, kind: str) -> None:
    def answer(x): ...

    answer.__annotations__ = {"x": annotation, "return": annotation}
    found = read_signature(answer, "m", "1")
    assert (found.kinds.inputs, found.kinds.outputs) == ({"x": kind}, {"output": kind})
    assert [spec.datatype.name for spec in found.signature.inputs] == ["BYTES"]


@pytest.mark.parametrize(
    ("annotation", "datatype", "shape", "is_any_shape"),
    [
        (np.ndarray, "FP32", (-1,), True),
        (NDArray, "FP32", (-1,), True),
        (NDArray[Any], "FP32", (-1,), True),
        (NDArray[np.int8] | None, "INT8", (-1,), True),
        (NDArray[np.float64], "FP64", (-1,), True),
        (NDArray[np.bool_], "BOOL", (-1,), True),
        (NDArray[np.longlong], "INT64", (-1,), True),
        (NDArray[np.str_], "BYTES", (-1,), True),
        (NDArray[np.object_], "BYTES", (-1,), True),
        (np.ndarray[tuple[int], np.dtype[np.int32]], "INT32", (-1,), False),
        (np.ndarray[tuple[int, Literal[3]], np.dtype[np.uint8]], "UINT8", (-1, 3), False),
        (np.ndarray[tuple[int, ...], np.dtype[np.float16]], "FP16", (-1,), True),
    ],
)
def test_arrays_are_tensors(annotation: Any, datatype: str, shape: tuple[int, ...], *, is_any_shape: bool) -> None:
    def answer(x: annotation) -> annotation: ...

    found = read_signature(answer, "m", "1")
    for spec in found.signature.inputs + found.signature.outputs:
        assert (spec.datatype.name, spec.shape, spec.is_any_shape) == (datatype, shape, is_any_shape)
    assert found.kinds.inputs == {"x": "tensor"}
    assert not found.signature.takes_batches


class Found(TypedDict):
    picture: Image
    count: "int"


def test_a_typed_dict_has_an_output_for_each_key() -> None:
    def answer(text: str) -> Found: ...

    assert read_signature(answer, "m", "1").kinds.outputs == {"picture": "image", "count": "json"}


def words_yielded(text: str) -> Iterable[str]:
    yield from text.split()


def words_iterated(text: str) -> Iterator[str]:
    return iter(text.split())


def words_generated(text: str) -> Generator[str, None, None]:
    yield from text.split()


@pytest.mark.parametrize("answer", [words_yielded, words_iterated, words_generated])
def test_generators_and_iterators_give_several_answers(answer: Callable[..., Any]) -> None:
    found = read_signature(answer, "m", "1")
    assert found.kinds == Kinds({"text": "text"}, {"output": "text"}, is_stream=True)
    assert kinds_of(signature_of_metadata(found.signature.metadata())).is_stream


async def waits(x: str) -> str: ...


def takes_anything(**fields: str) -> str: ...


def takes_complex(x: NDArray[np.complex64]) -> str: ...


def names_nothing(x: "Missing") -> str: ...  # noqa: F821


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (waits, "answer is an async function"),
        (takes_anything, r"a parameter \*\*fields"),
        (takes_complex, "parameter x has the datatype complex64"),
        (names_nothing, "name 'Missing' is not defined"),
    ],
)
def test_what_cannot_be_served_is_refused_with_its_name(answer: Callable[..., Any], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        read_signature(answer, "m", "1")


def test_models_of_other_kinds_take_and_give_tensors() -> None:
    """Notes of an ONNX file may have any keys, and newer sites more kinds."""
    metadata = {
        "name": "m",
        "versions": ["1"],
        "platform": "onnx_onnxv1",
        "inputs": [{"name": "x", "datatype": "BYTES", "shape": [1]}],
        "outputs": [],
        "parameters": {"inputs": '{"x": "image"}'},
    }
    plain = Kinds({"x": "tensor"}, {})
    assert kinds_of(signature_of_metadata(json.dumps(metadata))) == plain
    newer = metadata | {"platform": "python", "parameters": {"inputs": '{"x": "video"}'}}
    assert kinds_of(signature_of_metadata(json.dumps(newer))) == plain
    broken = metadata | {"platform": "python", "parameters": {"inputs": "{", "optional": "1"}}
    assert kinds_of(signature_of_metadata(json.dumps(broken))) == plain
    assert kinds_of(Signature("m", "1", (), ())) == Kinds({}, {})


def given(name: str, shape: list[int], datatype: str = "BYTES") -> dict[str, Any]:
    count = int(np.prod(shape))
    return {
        "name": name,
        "shape": shape,
        "datatype": datatype,
        "data": ["a"] * count if datatype == "BYTES" else [0] * count,
    }


def test_requests_may_leave_out_inputs_and_give_arrays_any_shape() -> None:
    def answer(x: np.ndarray, page: str = "") -> dict[str, float]: ...

    signature = read_signature(answer, "m", "1").signature
    for shape in ([5, 1], [2, 3, 4], []):
        body = json.dumps({"inputs": [given("x", shape, "FP32")]}).encode()
        assert parse_request(body, None, signature).inputs[0].model_shape == tuple(shape)
    body = json.dumps({"inputs": [given("page", [1])]}).encode()
    with pytest.raises(UsageError, match="input 'x' is missing"):
        parse_request(body, None, signature)


def test_tritons_clients_send_a_file_as_a_batch_of_one_and_ask_for_classes() -> None:
    """triton-inference-server/client ``src/python/examples/ensemble_image_client.py``."""

    def answer(image: Image) -> dict[str, float]: ...

    signature = read_signature(answer, "m", "1").signature
    config = signature.configuration(1 << 20)
    assert (config["max_batch_size"], config["input"][0]["dims"]) == (1, [1])
    assert (config["platform"], config["backend"]) == ("", "python")
    wanted = {"name": "output", "parameters": {"classification": 3}}
    body = json.dumps({"inputs": [given("image", [1, 1])], "outputs": [wanted]}).encode()
    request = parse_request(body, None, signature)
    assert request.inputs[0].model_shape == (1,)
    assert request.outputs[0].classes == 3
