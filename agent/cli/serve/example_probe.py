"""Finds a request that the served model answers, and writes it as a command of curl."""

import argparse
import shlex
import time
import uuid
from contextlib import AbstractContextManager
from dataclasses import dataclass
from http.client import HTTPResponse
from pathlib import Path

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, gateway_response
from agent.cli.models.infer import encode_form
from agent.cli.serve.access import Access
from agent.cli.serve.local_site import POLL_S
from agent.cli.shared.client import read_body
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.logic.serving.example_code import list_form_fields, make_files, write_curl
from agent.logic.serving.example_requests import ExampleRequest, example_requests, has_guessed_content
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW

ANSWER_S_MAX = 60.0
SWITCH_S_MAX = 30.0
"""The gateway hears of a new version within moments."""


@dataclass(frozen=True, slots=True)
class Example:
    """A request for the user."""

    command: str
    problem: str = ""
    """Why the model does not answer it; empty if it does, or was not asked."""
    is_chat: bool = False
    is_tested: bool = True


def find_example(access: Access, name: str, version: str, folder: Path) -> Example:
    """Return the first made-up request that the version answers, or else the likeliest; its files go to ``folder``."""
    signature = _wait_for_default(access, name, version)
    requests = example_requests(signature)
    if len(requests) == 1 and has_guessed_content(signature):
        # There is nothing to choose from, and an exception in the code would count as a failure of the model.
        return Example(_curl(access, requests[0], signature, folder), is_tested=False)
    errors: list[AtollError] = []
    for request in requests:
        try:
            _send(access, request, signature, folder)
        except AtollError as error:
            errors.append(error)
        else:
            return Example(_curl(access, request, signature, folder), is_chat=request.path.endswith("chat/completions"))
        failures = [error for error in errors if not isinstance(error, UsageError)]
        if len(failures) + 1 >= FAILURES_IN_A_ROW:  # another one would make the site take the model out of service
            break
    return Example(_curl(access, requests[0], signature, folder), errors[0].why or errors[0].what)


def _wait_for_default(access: Access, name: str, version: str) -> Signature:
    """Return the version's signature once it answers the requests that name no version; empty: any version."""
    until = monotonic_s() + SWITCH_S_MAX
    why = "another version responds"
    while monotonic_s() < until:
        try:
            with _request(access, f"/v2/models/{name}", None, {}) as (response, _):
                signature = signature_of_metadata(read_body(response, ANSWER_BYTES_MAX).decode())
            if version in ("", signature.version):
                return signature
        except (Busy, NotFound) as error:
            why = error.why
        time.sleep(POLL_S)
    raise AtollError(f"{name}:{version} does not respond", why=why, mend="try again")


def _send(access: Access, request: ExampleRequest, signature: Signature, folder: Path) -> None:
    if request.is_form:
        _save_files(request, signature, folder)
        boundary = uuid.uuid4().hex
        body = encode_form(list_form_fields(request, folder), boundary)
        content_type = f"multipart/form-data; boundary={boundary}"
    else:
        body, content_type = request.probe_body, "application/json"
    with _request(access, request.path, body, {"Content-Type": content_type}) as (response, _):
        response.read1()  # a stream may have no end


def _request(
    access: Access, path: str, body: bytes | None, headers: dict[str, str]
) -> AbstractContextManager[tuple[HTTPResponse, float]]:
    caller = argparse.Namespace(residency=(), token_file=None, token=access.token, timeout=ANSWER_S_MAX)
    return gateway_response(caller, path, body, headers, access.endpoint)


def _curl(access: Access, request: ExampleRequest, signature: Signature, folder: Path) -> str:
    _save_files(request, signature, folder)
    command = write_curl(access.url, request, signature, folder)
    if access.pin:  # curl then checks the key in place of a chain, and other machines need no file
        command += f" --insecure --pinnedpubkey {access.pin}"
    return f"{command} -H {shlex.quote(f'Authorization: Bearer {access.token}')}" if access.token else command


def _save_files(request: ExampleRequest, signature: Signature, folder: Path) -> None:
    for name, content in make_files(request, signature).items():
        folder.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
