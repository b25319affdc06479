"""Finds a request that the served model answers, and writes it as a command of curl."""

import argparse
import json
import shlex
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, Endpoint, gateway_response
from agent.cli.models.infer import encode_form
from agent.cli.serve.example_requests import ExampleRequest, Upload, example_requests
from agent.cli.serve.local_site import POLL_S
from agent.cli.shared.client import read_body
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW
from agent.logic.serving.python_function_signature import kinds_of

ANSWER_S_MAX = 60.0
SWITCH_S_MAX = 30.0
"""The gateway hears of a new version within moments."""
INLINE_CHARS_MAX = 1000
"""A longer body goes into a file."""
_CALLER = argparse.Namespace(residency=(), token_file=None, timeout=ANSWER_S_MAX)


@dataclass(frozen=True, slots=True)
class Example:
    """A request for the user."""

    command: str
    problem: str = ""
    """Why the model does not answer it; empty if it does."""


def find_example(endpoint: Endpoint, url: str, name: str, version: str, folder: Path) -> Example:
    """Return the first made-up request that the version answers, or else the likeliest; its files go to ``folder``."""
    signature = _wait_for_default(endpoint, name, version)
    requests = example_requests(signature)
    errors: list[AtollError] = []
    for request in requests:
        try:
            _send(endpoint, request, folder)
        except AtollError as error:
            errors.append(error)
        else:
            return Example(_curl(url, request, signature, folder))
        failures = [error for error in errors if not isinstance(error, UsageError)]
        if len(failures) + 1 >= FAILURES_IN_A_ROW:  # another one would make the site take the model out of service
            break
    return Example(_curl(url, requests[0], signature, folder), errors[0].why or errors[0].what)


def _wait_for_default(endpoint: Endpoint, name: str, version: str) -> Signature:
    """Return the version's signature once it answers the requests that name no version."""
    until = monotonic_s() + SWITCH_S_MAX
    why = "another version responds"
    while monotonic_s() < until:
        try:
            with gateway_response(_CALLER, f"/v2/models/{name}", None, {}, endpoint) as (response, _):
                signature = signature_of_metadata(read_body(response, ANSWER_BYTES_MAX).decode())
            if signature.version == version:
                return signature
        except (Busy, NotFound) as error:
            why = error.why
        time.sleep(POLL_S)
    raise AtollError(f"{name}:{version} does not respond", why=why, mend="try again")


def _send(endpoint: Endpoint, request: ExampleRequest, folder: Path) -> None:
    if request.is_form:
        boundary = uuid.uuid4().hex
        body = encode_form(_form_fields(request, folder), boundary)
        content_type = f"multipart/form-data; boundary={boundary}"
    else:
        short = {"max_tokens": 1} if request.path.endswith("completions") else {}  # a large model writes slowly
        body, content_type = _json({**request.fields, **short}).encode(), "application/json"
    with gateway_response(_CALLER, request.path, body, {"Content-Type": content_type}, endpoint) as (response, _):
        response.read1()  # a stream may have no end


def _curl(url: str, request: ExampleRequest, signature: Signature, folder: Path) -> str:
    words = ["curl", url + request.path]
    if request.is_form:
        for field, value in zip(_form_fields(request, folder), request.fields.values(), strict=True):
            words += ["-F" if isinstance(value, Upload) else "--form-string", field]
    else:
        body = _json(request.fields)
        if len(body) > INLINE_CHARS_MAX:
            body = f"@{_save(folder, Upload(f'{signature.name}.json', body.encode()))}"
        words += ["-d", body]
    outputs = [*kinds_of(signature).outputs.values()]
    if outputs in (["image"], ["audio"], ["file"]):  # it would garble the terminal
        words += ["-o", {"image": "answer.png", "audio": "answer.wav", "file": "answer.bin"}[outputs[0]]]
    return shlex.join(words)


def _form_fields(request: ExampleRequest, folder: Path) -> list[str]:
    """Return the fields as ``NAME=VALUE`` and ``NAME=@FILE``."""
    fields = []
    for name, value in request.fields.items():
        if isinstance(value, Upload):
            fields.append(f"{name}=@{_save(folder, value)}")
        else:
            fields.append(f"{name}={value if isinstance(value, str) else _json(value)}")
    return fields


def _save(folder: Path, upload: Upload) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / upload.name).write_bytes(upload.content)
    return folder / upload.name


def _json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
