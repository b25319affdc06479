"""The examples send what the request says, whatever names a model has."""

import ast
import json
import shlex
from pathlib import PurePath

import pytest

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.example_code import make_files, write_curl, write_python
from agent.logic.serving.example_requests import example_requests
from agent.logic.serving.model_signature import Signature, TensorSpec

URL = "http://[::1]:8000"


def signature_of(name, shape):
    return Signature("m", "1", (TensorSpec(name, DATATYPES["FP32"], shape),), ())


def json_argument(program):
    (argument,) = (node for node in ast.walk(ast.parse(program)) if isinstance(node, ast.keyword))
    return argument.value


@pytest.mark.parametrize("name", ["it's", 'a "b"', "'\"", "$(x) `y`", "a\\", "two\nlines", "größe \u202e\x1b", "@file"])
def test_names_stay_text(name):
    signature = signature_of(name, (1, 2))
    (request,) = example_requests(signature)
    *words, body = shlex.split(write_curl(URL, request, signature, PurePath()))
    assert words == ["curl", f"{URL}/v2/models/m/ask", "-d"]
    assert json.loads(body) == {name: [[1, 2]]}
    assert ast.literal_eval(json_argument(write_python(URL, request, signature))) == {name: [[1, 2]]}


def test_a_large_tensor_is_in_a_file_for_curl_and_is_computed_in_python():
    signature = signature_of("x", (1, 3, 224, 224))
    (request,) = example_requests(signature)
    assert write_curl(URL, request, signature, PurePath("a b")).endswith("-d '@a b/m.json'")
    (tensor,) = json.loads(make_files(request, signature)["m.json"])["inputs"]
    assert tensor["data"] == [0] * 150_528
    assert "'data': [0] * 150528" in ast.unparse(json_argument(write_python(URL, request, signature)))
