"""The errors of five model servers, each in the forms in which it reports them.

llama-server: the answers of build 9222; its overloads are from the source, ``tools/server``.
Ollama: the source of 0.33.0-rc2, ``server/routes.go``, ``server/sched.go`` and ``openai/openai.go``.
TGI: the source of 3.3.6-dev0 (db931fcf), ``router/src/server.rs`` and ``router/src/infer/mod.rs``.
vLLM and SGLang: excerpts of ``entrypoints/openai`` in several unnumbered revisions up to 2026, such as SGLang's
012bcb5f, and errors that users have quoted. Both have had a flat error object and a nested one.
"""

import json

import pytest

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.openai_response_bodies import openai_error
from agent.features.language.logic.server_errors import read_error_response
from agent.logic.serving.request_endings import Ending, ending_of

MISTAKE, OVERLOAD, FAILURE = Ending.INVALID, Ending.OVERLOADED, Ending.FAILED
LONG = "context_length_exceeded"
EVENT = 200


def nested(message, kind, code=None, **more):
    return {"error": {"message": message, "type": kind, "code": code, **more}}


def flat(message, kind, code):
    return {"object": "error", "message": message, "type": kind, "param": None, "code": code}


def tgi(message, kind):
    return {"error": message, "error_type": kind}


def tgi_event(message):
    return {"error": {"message": message, "http_status_code": 422}}


FORMS = [
    ("vLLM", 400, nested("top_p must be in (0, 1]", "BadRequestError", 400, param="top_p"), MISTAKE, ""),
    ("vLLM", 400, flat("This model's maximum context length is 8 tokens", "BadRequestError", 400), MISTAKE, LONG),
    ("vLLM", EVENT, nested("no such grammar", "BadRequestError", 400), MISTAKE, ""),
    ("vLLM", EVENT, nested("EngineCore encountered an issue.", "BadRequestError", 400), FAILURE, ""),
    ("vLLM", 400, nested("bad role: EngineCore encountered an issue", "BadRequestError", 400), MISTAKE, ""),
    ("vLLM", 500, nested("CUDA error", "InternalServerError", 500), FAILURE, ""),
    ("SGLang", 400, flat("The input (9 tokens) is longer than the model's context length", "x", 400), MISTAKE, LONG),
    ("SGLang", 503, flat("The request queue is full.", "503", 503), OVERLOAD, ""),
    ("SGLang", EVENT, {"error": flat("The request queue is full.", "BadRequestError", 400)}, OVERLOAD, ""),
    ("SGLang", EVENT, {"error": flat("aborted", "SERVICE_UNAVAILABLE", 503)}, OVERLOAD, ""),
    ("SGLang", 500, flat("Internal server error: no memory", "InternalServerError", 500), FAILURE, ""),
    ("TGI", 422, tgi("Input validation error: `top_p` must be > 0", "validation"), MISTAKE, ""),
    ("TGI", 422, tgi("Input validation error: `inputs` must have less than 8 tokens", "validation"), MISTAKE, LONG),
    ("TGI", 429, tgi("Model is overloaded", "overloaded"), OVERLOAD, ""),
    ("TGI", 500, tgi("Incomplete generation", "incomplete_generation"), FAILURE, ""),
    ("TGI", EVENT, tgi("Model is overloaded", "overloaded"), OVERLOAD, ""),
    ("TGI", EVENT, tgi("Template error: roles must alternate", "template_error"), MISTAKE, ""),
    ("TGI", EVENT, tgi_event("Model is overloaded"), OVERLOAD, ""),
    ("TGI", EVENT, tgi_event("Input validation error: `top_p` must be > 0"), MISTAKE, ""),
    ("TGI", EVENT, tgi_event("Request failed during generation: no memory"), FAILURE, ""),
    ("Ollama", 400, nested('"m" does not support thinking', "invalid_request_error"), MISTAKE, ""),
    ("Ollama", 400, nested("the input length exceeds the context length", "invalid_request_error"), MISTAKE, LONG),
    ("Ollama", 500, nested('invalid format: "x"', "api_error"), MISTAKE, ""),
    ("Ollama", 503, nested("server busy, please try again.", "api_error"), OVERLOAD, ""),
    ("Ollama", 500, nested("the runner has stopped", "api_error"), FAILURE, ""),
    ("llama-server", 400, nested("9 > 8", "exceed_context_size_error", 400), MISTAKE, LONG),
    ("llama-server", 500, nested("input is too large to process", "server_error", 500), MISTAKE, LONG),
    ("llama-server", 500, nested("Failed to parse messages: Missing 'role'", "server_error", 500), MISTAKE, ""),
    ("llama-server", 500, nested("Failed to parse tools: Unsupported tool type", "server_error", 500), MISTAKE, ""),
    ("llama-server", 500, nested("image input is not supported - hint", "server_error", 500), MISTAKE, ""),
    ("llama-server", 503, nested("Loading model", "unavailable_error", 503), OVERLOAD, ""),
    ("llama-server", EVENT, nested("Context size has been exceeded.", "server_error", 500), OVERLOAD, ""),
    ("llama-server", EVENT, nested("Compute error.", "server_error", 500), FAILURE, ""),
]


@pytest.mark.parametrize(("server", "status", "content", "ending", "code"), FORMS)
def test_an_error_keeps_its_meaning(server, status, content, ending, code):
    body = json.dumps(content).encode()
    if status == EVENT:
        reading = AnswerReading()
        reading.read_events(b"data: %b\n\n" % body)
        error = reading.error
    else:
        error = read_error_response(status, body)
    assert (ending_of(error.status), error.is_overload, error.code) == (ending, ending is OVERLOAD, code), server
    assert json.dumps(error.message) in body.decode()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"error":"too long"}', "too long"),
        (b'{"detail":"Not Found"}', "Not Found"),
        (b'{"detail":[{"loc":["n"]}]}', '{"detail":[{"loc":["n"]}]}'),
        (b"<h1>No healthy upstream</h1>", "<h1>No healthy upstream</h1>"),
        (b"[1]", "[1]"),
        (b"", "status 503"),
    ],
)
def test_an_unknown_body_keeps_its_status_and_text_and_is_no_overload(body, message):
    error = read_error_response(503, body)
    assert (error.status, error.message, error.is_overload) == (503, message, False)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (nested("m", "BadRequestError", 400, param="n"), {"type": "invalid_request_error", "param": "n"}),
        (tgi("m", "validation"), {"type": "validation", "param": None}),
        (nested("m", "exceed_context_size_error", 400, n_ctx=8), {"type": "invalid_request_error", "n_ctx": 8}),
    ],
)
def test_the_client_gets_type_param_and_numbers(content, expected):
    error = read_error_response(400, json.dumps(content).encode())
    body = json.dumps({"error": error.message, "server_fields": error.fields}).encode()
    assert json.loads(openai_error(400, body))["error"].items() >= expected.items()
