"""Bodies of requests to a model. The first line has a digit that chooses the model, and the Content-Type."""

import json

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.form_data import MULTIPART, URLENCODED
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.request import parse_request
from agent.workers.runtime.tensors import array_of
from tests.fuzz.mutations import mutate_text

REFUSALS = (UsageError,)
TENSORS = tuple(TensorSpec(name, DATATYPES[kind], (FREE, 2)) for name, kind in (("a", "FP32"), ("b", "INT8")))
TEXTS = tuple(TensorSpec(name, DATATYPES["BYTES"], (1,), is_optional=name == "c") for name in "abc")
KINDS = (("inputs", '{"a": "json", "b": "text", "c": "file"}'), ("optional", '["c"]'))
MODELS = (
    Signature("m", "1", TENSORS, TENSORS),
    Signature("m", "1", TEXTS, TEXTS, notes=KINDS, platform=PYTHON),
    Signature("m", "1", TEXTS[2:], TEXTS, notes=KINDS[:1], platform=PYTHON),
)
mutate = mutate_text


def seeds():
    names = ('name="a"; filename="a.json"', "name*=utf-8''b", "name*0*=utf-8''a; filename*=utf-8''a", '\r\n name="b"')
    parts = [f"--X\r\nContent-Disposition: form-data; {name}\r\n\r\n[[1, 2]]\r\n" for name in names]
    for model in "01":
        yield f"{model}{MULTIPART}; boundary=X\n{''.join(parts[:2])}--X--\r\n".encode()
        yield f"{model}{MULTIPART}; boundary*=utf-8''X\n{''.join(parts[2:])}--X--\r\n".encode()
        yield f"{model}{URLENCODED}\na=[[1,2]]&b=%5B[3,4]]".encode()
    yield b'0application/json\n{"a": [[1.5, NaN]], "b": [3, 4]}'
    yield b'1application/json\n{"a": {"k": [1]}, "b": "text", "c": "data:text/plain;base64,YWJj"}'
    yield b"2text/plain; charset=utf-8\nsome text"
    inputs = [
        {"name": tensor.name, "datatype": tensor.datatype.name, "shape": [1, 2], "data": [1, 2]} for tensor in TENSORS
    ]
    outputs = [{"name": "a", "parameters": {"classification": 1, "binary_data": True}}]
    yield b"0\n" + json.dumps({"id": "1", "inputs": inputs, "outputs": outputs, "parameters": {"timeout": 9}}).encode()
    body, length = infer_request(b'{"a": 1, "b": "c"}', "application/json", MODELS[1])
    yield b"1\n" + body[:length] + b"\n" + body[length:]


def run(data, _folder):
    content_type, _, body = data[1:].partition(b"\n")
    model = MODELS[sum(data[:1]) % len(MODELS)]
    if content_type:
        body, length = infer_request(body, content_type.decode(errors="surrogateescape"), model)
    else:  # the Open Inference Protocol, with binary tensors after the line of JSON
        header, _, binary = body.partition(b"\n")
        body, length = header + binary, len(header) if binary else None
    for tensor in parse_request(body, length, model).inputs:
        array_of(tensor, memoryview(body))
