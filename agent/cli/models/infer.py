"""``atoll infer``: one request to this site's HTTP endpoint, with files and texts or with tensors."""

import argparse
import json
import os
import shlex
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, error_of, gateway_response
from agent.cli.shared.client import read_body
from agent.cli.shared.output import clean, clean_lines, print_json
from agent.cli.shared.text_files import read_text, unreadable
from agent.foundation.errors import AtollError, UsageError

REQUEST_BYTES_MAX = 256 << 20
"""Far above what a site accepts by default; bounds what is read from a pipe."""
VALUES_SHOWN = 12
"""Values shown of each output tensor; ``--json`` prints all."""


def infer(args: argparse.Namespace) -> int:
    """Ask, print the outputs, and say which site answered."""
    if bool(args.values) == (args.input is not None):
        raise UsageError(
            "the model needs either inputs or a request",
            mend="write NAME=VALUE or NAME=@FILE for each input, or --input FILE.json",
        )
    return _send_form(args) if args.values else _send_tensors(args)


def _send_tensors(args: argparse.Namespace) -> int:
    body = _request(args.input)
    path, headers = model_path(args.model, "infer"), {"Content-Type": "application/json"}
    with gateway_response(args, path, body, headers) as (response, sent_at):
        data = read_body(response, ANSWER_BYTES_MAX)
    took_ms = (time.perf_counter() - sent_at) * 1000
    try:
        answer = json.loads(data)
    except ValueError:
        answer = None
    if not isinstance(answer, dict):
        raise error_of(response, b"")
    if args.json:
        print_json(answer)
        return 0
    for output in answer.get("outputs", []):
        print(_shown(output))
    parameters = answer.get("parameters")
    served_by = parameters.get("served_by", "") if isinstance(parameters, dict) else ""
    print(
        f"{clean(answer.get('model_name'))}:{clean(answer.get('model_version'))} served by"
        f" {clean(response.headers.get('Atoll-Served-By', served_by))} in {took_ms:.1f} ms"
    )
    return 0


def model_path(model: str, operation: str) -> str:
    """Return the path of a route of ``NAME`` or ``NAME:VERSION``."""
    name, _, version = model.partition(":")
    return f"/v2/models/{name}" + (f"/versions/{version}" if version else "") + f"/{operation}"


def _request(source: str) -> bytes:
    text = read_text(Path(source), REQUEST_BYTES_MAX)
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"the input {source} is not JSON", why=str(error)) from None
    if not isinstance(value, dict) or not isinstance(value.get("inputs"), list):
        raise UsageError(
            f"the input {source} is not an inference request",
            why='it has no list "inputs"',
            mend='write {"inputs": [{"name": ..., "shape": [...], "datatype": "FP32", "data": [...]}]}',
        )
    return text.encode()


def _shown(output: dict[str, Any]) -> str:
    data = output.get("data", [])
    values = data if isinstance(data, list) else [data]
    shown = ", ".join(clean(value) for value in values[:VALUES_SHOWN])
    rest = f", ... {len(values) - VALUES_SHOWN} more" if len(values) > VALUES_SHOWN else ""
    return f"{clean(output.get('name'))} {clean(output.get('datatype'))} [{clean(output.get('shape'))}]: {shown}{rest}"


# --- files and texts ---------------------------------------------------------------------------------
def _send_form(args: argparse.Namespace) -> int:
    """Send the values as a form, and write the answer to standard output as it is."""
    boundary = uuid.uuid4().hex
    headers = {"Content-Type": f"multipart/form-data; boundary={boundary}"}
    if args.json:
        headers["Accept"] = "application/json, text/event-stream"
    path, body = model_path(args.model, "ask"), encode_form(args.values, boundary)
    with gateway_response(args, path, body, headers) as (response, _):
        kind = response.headers.get_content_type()
        if kind == "text/event-stream":
            for text in streamed_answers(response):
                print(clean_lines(text), flush=True)
            return 0
        data = read_body(response, ANSWER_BYTES_MAX)
    if kind in ("application/json", "text/plain"):
        print(clean_lines(data.decode("utf-8", "replace")))
    elif sys.stdout.isatty():
        raise UsageError(f"the response is a file ({kind})", mend="redirect the output: > FILE")
    else:
        sys.stdout.buffer.write(data)
    return 0


def streamed_answers(response: HTTPResponse) -> Iterator[str]:
    """Yield the answers of a model that gives several, each when it comes."""
    is_error = False
    for line in _read_lines(response):
        field, _, text = line.partition(b": ")
        if field == b"event":
            is_error = text == b"error"
        elif field == b"data" and is_error:
            raise AtollError("the model has failed", why=str(json.loads(text)["error"]))
        elif field == b"data":
            yield text.decode("utf-8", "replace")


def _read_lines(response: HTTPResponse) -> Iterator[bytes]:
    """``readline`` would take a connection that breaks between two chunks for the end of the body."""
    begun = bytearray()
    while piece := response.read1():
        *ends, rest = piece.split(b"\n")
        for end in ends:
            yield bytes(begun) + end
            begun.clear()
        begun += rest
    yield bytes(begun)


def encode_form(values: list[str], boundary: str) -> bytes:
    """Return the body of a form with the fields ``NAME=VALUE`` and ``NAME=@FILE``."""
    parts = []
    for given in values:
        name, is_named, value = given.partition("=")
        if not is_named:
            raise UsageError(f"{given!r} is not an input", mend=_advise_on_input(given))
        content = _read(value[1:]) if value.startswith("@") else os.fsencode(value)
        head = f'Content-Disposition: form-data; name="{name.replace(chr(34), "%22")}"\r\n\r\n'
        parts.append(b"--%b\r\n%b%b\r\n" % (boundary.encode(), head.encode(), content))
    return b"".join((*parts, b"--%b--\r\n" % boundary.encode()))


def _advise_on_input(given: str) -> str:
    """Turn the JSON object that ``curl`` would send into inputs."""
    with suppress(ValueError, RecursionError):
        if isinstance(inputs := json.loads(given), dict) and inputs:
            texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in inputs.items()}
            return f"write {clean(shlex.join(f'{name}={text}' for name, text in texts.items()))}"
    return "write NAME=VALUE or NAME=@FILE"


def _read(name: str) -> bytes:
    try:
        with Path(name).open("rb") as file:
            content = file.read(REQUEST_BYTES_MAX + 1)
    except OSError as error:
        raise unreadable(name, error) from None
    if len(content) > REQUEST_BYTES_MAX:
        raise UsageError(f"{name} is too long", why=f"the limit is {REQUEST_BYTES_MAX:,} bytes")
    return content
