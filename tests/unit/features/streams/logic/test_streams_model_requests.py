"""Requests for frames and windows, read by the parsers of the workers."""

from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL.Image import Image

from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.model_requests import frame_fit, frame_request
from agent.features.streams.logic.window_requests import window_request
from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_answers import Detection
from agent.logic.serving.model_signature import PYTHON, Signature, TensorSpec, signature_of_metadata
from agent.logic.serving.python_function_signature import read_signature
from agent.logic.serving.request import parse_request
from agent.workers.python_models.function_model import FunctionModel
from agent.workers.runtime.tensors import array_of, write_answer

FRAME = np.random.default_rng(0).integers(0, 256, (36, 64, 3), np.uint8)
ROWS = [{"time": "noon", "flow": n, "pump": {"bar": 10 + n}} for n in range(3)]


def onnx(datatype, *shape):
    return Signature(
        "m", "1", (TensorSpec("x", DATATYPES[datatype], shape),), (TensorSpec("boxes", DATATYPES["FP16"], (1, -1, 5)),)
    )


def parsed(request):
    return parse_request(request.body, len(request.header), request.signature)


def tensor_of(request):
    return array_of(parsed(request).inputs[0], memoryview(request.body))


def result_of(request, asked, outputs):
    slot = memoryview(bytearray(1 << 20))
    length = write_answer(slot, asked, outputs, model="m", version="1", served_by="")
    return request.result(bytes(slot[: length.body_bytes]), length.json_bytes)


def call(answer, make, *given):
    class Model(FunctionModel):
        answers = None

    model = Model(read_signature(answer, "m", "1"))
    request = make(signature_of_metadata(model.signature.metadata()), *given)
    asked = parse_request(request.body, len(request.header), model.signature)
    return result_of(
        request, asked, model.outputs(answer(**model.arguments(asked, memoryview(request.body))), asked.outputs)
    )


def test_python_code_gets_the_exact_pixels_as_an_image():
    def answer(photo: Image, offset: int = 0) -> str:
        return "same" if np.array_equal(photo, FRAME + offset) else "other"

    assert call(answer, frame_request, FRAME).label == "same"


@pytest.mark.parametrize(
    ("rows", "found"),
    [([[1, 2, 8, 9, 0.5]], (Detection("object", 0.5, (1, 2, 8, 9)),)), ([], ()), ([[0.1, 0.1, 0.2, 0.2, 0.4]], None)],
)
def test_an_array_from_python_code_is_boxes_only_if_it_has_pixels(rows, found):
    def answer(image: NDArray[np.uint8]) -> NDArray[np.float32]:
        assert np.array_equal(image, FRAME)
        return np.reshape(rows, (-1, 5))

    assert call(answer, frame_request, FRAME).detections == found


def test_a_frame_of_4k_is_halved_to_fit_into_a_request():
    def answer(photo: Image) -> list:
        return [{"label": str(photo.width), "box": [0, 0, *photo.size]}]

    result = call(answer, frame_request, np.zeros((2160, 3840, 3), np.uint8))
    assert result.detections == (Detection("1920", 1, (0, 0, 3840, 2160)),)


def test_a_frame_takes_the_layout_of_the_input():
    assert np.array_equal(tensor_of(frame_request(onnx("UINT8", -1, -1, -1, 3), FRAME)), FRAME[None])
    assert np.array_equal(tensor_of(frame_request(onnx("UINT8", 3, 36, 64), FRAME))[1], FRAME[..., 1])


def test_boxes_of_a_resized_frame_are_in_the_frames_own_pixels():
    request = frame_request(onnx("UINT8", 1, 1, 18, 16), FRAME)
    result = result_of(request, parsed(request), [np.float16([[[1, 2, 8, 9, 0.5]]])])
    assert result.detections[0].box == (4, 4, 32, 18)


@pytest.mark.parametrize(
    ("model", "why"), [(onnx("FP32", 1, 3, 8, 8), "how pixels are scaled"), (onnx("FP32", -1, 4), "not an image")]
)
def test_frames_are_refused_where_the_metadata_does_not_say_enough(model, why):
    with pytest.raises(UsageError, match=why):
        frame_request(model, FRAME)


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((-1, 2), [[10, 0], [11, 1], [12, 2]]),
        ((1, -1, 2), [[[10, 0], [11, 1], [12, 2]]]),
        ((-1, 2, 3), [[[10, 11, 12], [0, 1, 2]]]),
        ((-1, 6), [[10, 0, 11, 1, 12, 2]]),
    ],
)
def test_a_window_takes_the_layout_of_the_input(shape, expected):
    assert tensor_of(window_request(onnx("FP32", *shape), ROWS, ["pump.bar", "flow"])).tolist() == expected


@pytest.mark.parametrize(("fields", "why"), [([], "list them"), (["flow"], "does not fit"), (["flow.x"], "no field")])
def test_a_window_that_does_not_fit_is_refused(fields, why):
    with pytest.raises(UsageError, match=why):
        window_request(onnx("FP32", 1, 7), ROWS, fields)


def test_python_code_gets_all_readings_or_the_fields_that_it_names():
    def whole(readings: list) -> list:
        return readings

    def named(flow: NDArray[np.float32], time: list) -> list:
        return [flow, time]

    assert call(whole, window_request, ROWS).value == ROWS
    assert call(named, window_request, ROWS).value == [[0, 1, 2], ["noon"] * 3]


def test_a_parameter_with_a_default_gets_its_field_too():
    def answer(time: str, flow: float = -1, limit: float = 7) -> list:
        return [time, flow, limit]

    def only_defaults(limit: float = 7, flow: float = -1) -> list:
        return [flow, limit]

    assert call(answer, window_request, ROWS[2:]).value == ["noon", 2, 7]
    assert call(only_defaults, window_request, ROWS[2:]).value == [2, 7]


def test_an_array_of_only_padding_has_no_boxes():
    def answer(image: NDArray[np.uint8]) -> NDArray[np.float32]:
        return np.zeros((len(image), 6))

    assert call(answer, frame_request, FRAME).detections == ()


@pytest.mark.parametrize("frame", [FRAME, np.tile(FRAME, (10, 10, 1))])
def test_an_array_of_pixels_is_left_out_of_the_answer(frame):
    def answer(image: NDArray[np.uint8]) -> NDArray[np.uint8]:
        return image

    assert call(answer, frame_request, frame).value == {}


def test_frames_are_scaled_only_to_a_size_that_the_model_states():
    floats = onnx("FP32", 1, 3, 384, 640)
    notes = (("task", "detect"), ("imgsz", "[384, 640]"), ("stride", "32"))
    yolo = replace(floats, inputs=(replace(floats.inputs[0], name="images"),), notes=notes)
    assert frame_fit(yolo) == SizeRequirement("within", 640, 384)
    assert frame_fit(replace(floats, platform=PYTHON, notes=(("image_size", "[48, 64]"),))) == SizeRequirement(
        "cover", 64, 48
    )
    assert frame_fit(onnx("UINT8", 1, 3, 18, 16)) == SizeRequirement("stretch", 16, 18, is_planar=True)
    assert frame_fit(onnx("UINT8", -1, -1, 3)) == frame_fit(floats) == SizeRequirement()


def test_a_stretched_copy_is_sent_only_if_it_has_the_size_of_the_input():
    model, fitted = onnx("UINT8", 18, 16, 3), np.zeros((18, 16, 3), np.uint8)
    request = frame_request(model, FRAME, fitted)
    assert (tensor_of(request).any(), request.scale) == (False, (4, 2))
    assert tensor_of(frame_request(model, FRAME, fitted[:9])).any()
