"""What people send becomes the protocol's request, or an error that says what the model takes."""

import base64
import json
import struct
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.model_signature import PYTHON, Signature, TensorSpec
from agent.logic.serving.plain_input_conversion import JSON_BYTES_MAX, infer_request
from agent.logic.serving.python_function_signature import read_signature
from agent.logic.serving.request import parse_request
from agent.workers.runtime.tensors import array_of

JPEG = b"\xff\xd8\xff\xe0 not much of an image"
FORM = "application/x-www-form-urlencoded"


def onnx(**inputs: tuple[str, tuple[int, ...]]) -> Signature:
    specs = tuple(TensorSpec(name, DATATYPES[kind], shape) for name, (kind, shape) in inputs.items())
    return Signature("m", "1", specs, (TensorSpec("y", DATATYPES["FP32"], (-1,)),))


def code(outputs: str = "json", optional: tuple[str, ...] = (), **inputs: str) -> Signature:
    notes = {"inputs": inputs, "outputs": {"output": outputs}, "optional": optional}
    element = DATATYPES["BYTES"], (1,)
    return Signature(
        "reader",
        "1",
        tuple(TensorSpec(name, *element) for name in inputs),
        (TensorSpec("output", *element),),
        notes=tuple((key, json.dumps(value)) for key, value in notes.items()),
        platform=PYTHON,
    )


def converted(signature: Signature, body: bytes | str, content_type: str = "") -> dict[str, tuple[list[int], Any]]:
    """Shape and data of each input; the elements of BYTES tensors and the bytes of others if they are in binary."""
    given = body.encode() if isinstance(body, str) else body
    whole, json_bytes = infer_request(given, content_type, signature)
    header, at = json.loads(whole[:json_bytes]), json_bytes
    found = {}
    for entry in header["inputs"]:
        data = entry.get("data")
        if data is None:
            size = entry["parameters"]["binary_data_size"]
            data, at = whole[at : at + size], at + size
        if entry["datatype"] == "BYTES" and isinstance(data, bytes):
            data = elements(data)
        found[entry["name"]] = entry["shape"], data
    assert at == len(whole)
    return found


def elements(content: bytes) -> list[bytes]:
    found = []
    while content:
        (size,) = struct.unpack_from("<I", content)
        found.append(content[4 : 4 + size])
        content = content[4 + size :]
    return found


def form(**fields: bytes | list[bytes]) -> tuple[bytes, str]:
    parts = [
        b'--X\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n' % (name.encode(), part)
        for name, given in fields.items()
        for part in (given if isinstance(given, list) else [given])
    ]
    return b"".join(parts) + b"--X--\r\n", "multipart/form-data; boundary=X"


# --- ONNX models -----------------------------------------------------------------------------------
@pytest.mark.parametrize("content_type", ["", FORM, "application/json", "text/plain"])
@pytest.mark.parametrize("body", ['{"x": [[1, 2]]}', "[[1, 2]]", '{"x": [1, 2]}', "[1, 2]"])
def test_lists_become_a_tensor_whatever_the_content_type_says(body: str, content_type: str) -> None:
    signature = onnx(x=("FP32", (-1, 2)))
    assert converted(signature, body, content_type) == {"x": ([1, 2], [[1, 2]])}
    whole, json_bytes = infer_request(body.encode(), content_type, signature)
    request = parse_request(whole, json_bytes, signature)  # as the worker reads it
    assert [output.is_binary for output in request.outputs] == [False]


def test_several_inputs_come_as_json_or_as_a_form() -> None:
    signature = onnx(x=("FP32", (-1, 2)), n=("INT64", ()), word=("BYTES", (-1,)))
    expected = {"x": ([2, 2], [[1, 2], [3, 4]]), "n": ([], [5])}
    body = {"x": [[1, 2], [3, 4]], "n": 5, "word": "a"}
    assert converted(signature, json.dumps(body)) == expected | {"word": ([1], ["a"])}
    fields = form(x=[b"[1, 2]", b"[3, 4]"], n=b"5", word=[b"a", b"[b]"])
    assert converted(signature, *fields) == expected | {"word": ([2], [b"a", b"[b]"])}
    assert converted(signature, "x=[1,2]&x=[3,4]&n=5&word=a", FORM) == expected | {"word": ([1], [b"a"])}


def test_a_text_and_a_file_are_elements_and_bytes() -> None:
    assert converted(onnx(t=("BYTES", (-1, 1))), "a = 1&b", FORM) == {"t": ([1, 1], [b"a = 1&b"])}
    assert converted(onnx(t=("BYTES", (-1,))), '["a", "b"]', FORM) == {"t": ([2], ["a", "b"])}
    assert converted(onnx(image=("UINT8", (-1,))), JPEG) == {"image": ([len(JPEG)], JPEG)}
    assert converted(onnx(image=("UINT8", (-1,))), "[1, 2]") == {"image": ([2], [1, 2])}


def test_numbers_that_json_lacks_arrive() -> None:
    whole, json_bytes = infer_request(b"[NaN, -Infinity]", "", onnx(x=("FP32", (-1,))))
    assert b"[NaN,-Infinity]" in whole[:json_bytes]
    shape, content = converted(onnx(x=("FP16", (-1, 2))), "[0.1, -65504]")["x"]
    assert (shape, content) == ([1, 2], np.array([0.1, -65504], "<f2").tobytes())
    values = np.array([0.1, 1 / 3, -3e38, 1.00390625], np.float32)
    _, content = converted(onnx(x=("BF16", (-1,))), json.dumps(values.tolist()))["x"]
    import ml_dtypes  # noqa: PLC0415

    assert content == values.astype(ml_dtypes.bfloat16).tobytes()


# --- code ------------------------------------------------------------------------------------------
def test_a_file_is_a_body_a_field_or_base64() -> None:
    reader = code(image="image", language="text", optional=("language",))
    image = {"image": ([1], [JPEG])}
    for content_type in ("image/jpeg", "", FORM):
        assert converted(reader, JPEG, content_type) == image
    assert converted(reader, *form(image=JPEG)) == image
    both = image | {"language": ([1], [b"de"])}
    assert converted(reader, *form(image=JPEG, language=b"de")) == both
    text = base64.b64encode(JPEG).decode()
    for given in (text, f"data:image/jpeg;base64,{text}"):
        assert converted(reader, json.dumps({"image": given, "language": "de"})) == both


def test_a_text_stays_as_it_is_unless_it_names_the_input() -> None:
    for text in ("text", '{"a": 1}', "a=1", "5", "Grüße"):
        assert converted(code(t="text"), text, FORM) == {"t": ([1], [text.encode()])}
    for body, kind in (('{"t": "a"}', FORM), ("t=a", FORM), ('"a"', "application/json")):
        assert converted(code(t="text"), body, kind) == {"t": ([1], [b"a"])}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ('{"a": 1}', {"a": 1}),
        ('{"v": {"a": 1}}', {"a": 1}),
        ("5", 5),
        ("Bob", "Bob"),
        ("v=Bob", "Bob"),
        ("v=1&v=b", [1, "b"]),
    ],
)
def test_json_may_be_the_whole_body_or_a_text(body: str, expected: Any) -> None:
    ((shape, (text,)),) = converted(code(v="json"), body, FORM).values()
    assert (shape, json.loads(text)) == ([1], expected)


def test_files_are_asked_for_in_binary() -> None:
    whole, json_bytes = infer_request(b"a", "", code("image", t="text"))
    assert json.loads(whole[:json_bytes])["outputs"] == [{"name": "output", "parameters": {"binary_data": True}}]


# --- errors ----------------------------------------------------------------------------------------
PHOTO, READER = code(image="image"), code(image="image", language="text")


@pytest.mark.parametrize(
    ("signature", "body", "content_type", "told"),
    [
        (PHOTO, b"Hello world!", FORM, "image: expected an image file, given a text of 12 characters"),
        (PHOTO, b'{"image": "page.jpg"}', "", "given a text of 8 characters; send it as a form field"),
        (PHOTO, b'{"image": 5}', "", "image: expected an image file, given a number"),
        (PHOTO, b"%PDF-1.4", "", "image: expected an image file, given a PDF file"),
        (PHOTO, *form(image=[JPEG, JPEG]), "image: expected an image file, given 2 fields of this name"),
        (PHOTO, b"", "", "image: expected an image file, given nothing; reader takes image"),
        (PHOTO, *form(photo=JPEG), "unknown field 'photo'; reader takes image"),
        (PHOTO, b'{"photo": 1}', "application/json", "unknown field 'photo'"),
        (PHOTO, b"{", "application/json", "the body is not JSON"),
        (READER, JPEG, "", "the body is one value, and the model takes image, language; send a form"),
        (READER, *form(image=JPEG), "language: expected a text in UTF-8, given nothing"),
        (code(s="audio"), b"ID3\3", "", "s: expected a WAV file, given an MP3 file"),
        (code(t="text"), JPEG, "", "t: expected a text in UTF-8, given a JPEG image"),
        (code(v="json"), JPEG, "", "v: expected JSON or a text, given a JPEG image"),
        (onnx(x=("FP32", (-1, 2))), JPEG, "", r"x: expected FP32 [-1, 2] as JSON lists, given a JPEG image"),
        (onnx(x=("FP32", (-1, 2))), b'{"y": 1}', "", "unknown field 'y'; m takes x"),
        (onnx(x=("FP16", (-1,))), b"[1e6]", "", "value of input 'x' is out of range"),
    ],
)
def test_errors_name_what_was_expected_and_given(
    signature: Signature, body: bytes, content_type: str, told: str
) -> None:
    with pytest.raises(UsageError) as caught:
        infer_request(body, content_type, signature)
    assert told in str(caught.value)


@pytest.mark.parametrize("signature", [code(v="json"), onnx(x=("FP32", (-1,)))])
@pytest.mark.parametrize(("value", "depth"), [(b"1", 500), (b"1", 10_000), (b"NaN", 10_000)])
def test_json_without_a_bottom_is_refused(signature: Signature, value: bytes, depth: int) -> None:
    with pytest.raises(UsageError, match=r"too deep|depth limit"):
        infer_request(b"[" * depth + value + b"]" * depth, "application/json", signature)


def test_long_json_is_passed_on_as_it_is() -> None:
    text = b'{"a": [' + b"1," * (JSON_BYTES_MAX // 2) + b"1]}"
    for kind in ("json", "file", "text"):
        assert converted(code(v=kind), text, FORM) == {"v": ([1], [text])}


def test_the_gateway_converts_no_endless_json() -> None:
    with pytest.raises(TooLarge, match="in binary to infer"):
        infer_request(b"[" + b"1," * (JSON_BYTES_MAX // 2) + b"1]", "", onnx(x=("FP32", (-1,))))


def classifier() -> Signature:
    signature = code(text="text", language="text", optional=("language",))
    return replace(signature, notes=(*signature.notes, ("lists", '["text"]')))


@pytest.mark.parametrize("content_type", ["", FORM, "text/plain;charset=UTF-8"])
def test_a_list_of_texts_without_its_type_is_a_list_for_a_classifier(content_type):
    assert converted(classifier(), '["a", "b"]', content_type) == {"text": ([2, 1, 1], [b"a", b"b"])}
    assert converted(code(text="text"), '["a", "b"]', content_type) == {"text": ([1], [b'["a", "b"]'])}
    for text in (b"[urgent] call [me]", b"[1]", b'["Dune"] was good', b"{name}"):
        assert converted(classifier(), text, content_type) == {"text": ([1], [text])}


def test_a_misspelt_option_of_a_form_does_not_become_text():
    with pytest.raises(UsageError, match="unknown field 'langage'"):
        converted(classifier(), "text=hi&langage=de", FORM)


@pytest.mark.parametrize("content_type", ["application/json", FORM])
def test_a_file_in_json_may_fill_the_body(content_type):
    photo = JPEG + bytes(JSON_BYTES_MAX)
    body = b'{"image": "%b"}' % base64.b64encode(photo)
    assert converted(code(image="image"), body, content_type) == {"image": ([1], [photo])}


def test_values_are_read_as_javascript_writes_them():
    body = r'{"text": "\ude00 \ud83d\ude00 \\ud83d \ud83d", "language": null}'
    assert converted(classifier(), body) == {"text": ([1], ["\ufffd \U0001f600 \\ud83d \ufffd".encode()])}
    for body in ('{"0": 1, "1": 0.5}', '{"x": [{"0": 1, "1": 0.5}]}'):
        assert converted(onnx(x=("FP32", (-1, 2))), body) == {"x": ([1, 2], [[1, 0.5]])}
    url_safe = base64.urlsafe_b64encode(JPEG).decode().rstrip("=")
    for image in ({"type": "Buffer", "data": [*JPEG]}, dict(enumerate(JPEG)), url_safe):
        assert converted(code(image="image"), json.dumps({"image": image})) == {"image": ([1], [JPEG])}


def sent_to_model(datatype: str, number: str) -> list[Any]:
    signature = onnx(x=(datatype, (-1,)))
    body, json_bytes = infer_request(f"[{number}]".encode(), "application/json", signature)
    return array_of(parse_request(body, json_bytes, signature).inputs[0], memoryview(body)).tolist()


@pytest.mark.parametrize(
    ("datatype", "number"),
    [
        ("FP16", "70000"),
        ("FP16", "-7e4"),
        ("BF16", "3.4e38"),
        ("BF16", "-1e39"),
        ("BF16", f"NaN, {10**39}"),
        ("FP32", "1e39"),
        ("INT64", "9007199254740993.0"),
        ("INT64", "1.0000000000000001e16"),
        ("UINT64", "9007199254740992.5"),
        *((name, str(kind.high + 1)) for name, kind in DATATYPES.items() if kind.kind == "integer"),
        *((name, str(kind.low - 1)) for name, kind in DATATYPES.items() if kind.kind == "integer"),
    ],
)
def test_a_number_that_does_not_fit_is_the_clients_error(datatype: str, number: str) -> None:
    with pytest.raises(UsageError, match="input 'x'"):
        sent_to_model(datatype, number)


def test_numbers_at_the_limits_arrive() -> None:
    assert sent_to_model("INT64", f"1e18, 3.0, {2**63 - 1}") == [10**18, 3, 2**63 - 1]
    assert sent_to_model("BF16", "3.39e38, -Infinity") == [0x7F7F, 0xFF80]


def test_infinity_reaches_the_code_of_a_model() -> None:
    def answer(limits: list[float]) -> None: ...

    signature = read_signature(answer, "m", "1").signature
    assert infer_request(b"[-Infinity]", "application/json", signature)[0].endswith(b"[-Infinity]")


@pytest.mark.parametrize(
    ("signature", "body"),
    [
        (onnx(x=("FP32", (-1,))), '{"x": [1], "x": [2]}'),
        (code(order="json"), '{"order": {"lines": [{"x": 1, "x": 2}]}}'),
    ],
)
def test_a_repeated_key_is_refused(signature: Signature, body: str) -> None:
    with pytest.raises(UsageError, match="the key 'x' twice"):
        converted(signature, body, "application/json")
