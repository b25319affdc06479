"""Requests that an operator can copy from a model's page. They are those that ``atoll serve`` prints.

======  ==========================  ==============================================================================
GET     /data/model/examples        ``?name=M&host=H`` -> ``ModelExamples``. H is the host in the browser's
                                    address. With ``&token=yes``, they send a token even if the site needs none
POST    /data/model/examples/test   ``?name=M``, ``{"order": [index]}`` -> ``TestedExample``: sends these until the
                                    model answers one
POST    /data/model/examples/file   ``?name=M&index=I&file=F`` -> a file that an example reads
======  ==========================  ==============================================================================

Showing them runs no model: that may cost money or have effects, and would count as traffic.
"""

import asyncio
import io
from pathlib import PurePath

import aiohttp
import orjson
from aiohttp import web

from agent.config.address_detection import find_own_address
from agent.config.field_validators import is_loopback
from agent.config.sections.network import ListenSection
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.core.listen_checks import host_port
from agent.daemon.models.application_tokens import AdminApplications
from agent.daemon.models.gateway_proxy import Gateway, no_answer
from agent.features.web_ui.daemon.page.model_playground import OK, fetch_metadata, model_path
from agent.features.web_ui.logic.model_answers import ModelExample, ModelExamples, TestedExample
from agent.foundation.errors import NotFound, UsageError
from agent.logic.serving.example_code import TOKEN_VARIABLE, make_files, name_files, write_curl, write_python
from agent.logic.serving.example_requests import ExampleRequest, example_requests
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW

PROBLEM_BYTES_MAX = 4096
"""An error has a few sentences."""
SERVER_ERROR = 500
_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - compared, not bound
_TITLES = {
    "/v1/chat/completions": "Chat",
    "/v1/completions": "Text completion",
    "/v1/embeddings": "Embeddings",
    "/v1/rerank": "Reranking",
}


def find_client_url(listen: ListenSection, browser_host: str) -> tuple[str, bool]:
    """Return the address at which applications reach the site, and whether it works only on the site's machine."""
    if listen.public_url:
        return listen.public_url.rstrip("/"), False
    host = listen.http_host
    if listen.http_names and not is_loopback(host):  # a certificate is for a name
        host = listen.http_names[0]
    elif host in _WILDCARDS:
        seen = browser_host.strip("[]")
        host = seen if seen and not is_loopback(seen) else find_own_address(is_ipv6=host == "::")
    scheme = "https" if listen.http_certificate else "http"
    return f"{scheme}://{host_port(host, listen.http_port)}", is_loopback(host)


def routes(gateway: Gateway, applications: AdminApplications) -> list[web.RouteDef]:
    """Routes of this module, for admins."""

    async def authorization() -> dict[str, str]:
        return {"Authorization": f"Bearer {await applications.for_page()}"}

    async def find(request: web.Request) -> tuple[Signature, list[ExampleRequest]]:
        metadata = await fetch_metadata(gateway, model_path(request), await authorization())
        signature = signature_of_metadata(orjson.dumps(metadata))
        return signature, await asyncio.to_thread(example_requests, signature)  # it draws pictures and sounds

    async def show(request: web.Request) -> web.Response:
        return answer(_describe(*await find(request), applications, request))

    async def test(request: web.Request) -> web.Response:
        order = (await read_object(request, ("order",))).get("order")
        _, requests = await find(request)
        if not isinstance(order, list) or not order or not all(isinstance(index, int) for index in order):
            raise UsageError("order: expected a list of the examples' indexes")
        chosen = {index: _pick(requests, index) for index in order}
        return answer(await _find_answered(gateway, chosen, await authorization()))

    async def file(request: web.Request) -> web.Response:
        signature, requests = await find(request)
        index = request.query.get("index", "")
        example = _pick(requests, int(index) if index.isdecimal() else index)
        files = await asyncio.to_thread(make_files, example, signature)
        if (content := files.get(request.query.get("file", ""))) is None:
            raise NotFound("the example has no such file", mend="reload the page")
        return web.Response(body=content, content_type="application/octet-stream")

    return [
        web.get("/data/model/examples", show),
        web.post("/data/model/examples/test", test),
        web.post("/data/model/examples/file", file),
    ]


def _describe(
    signature: Signature, requests: list[ExampleRequest], applications: AdminApplications, asked: web.Request
) -> ModelExamples:
    url, is_local = find_client_url(applications.listen, asked.query.get("host", ""))
    needs_token = applications.is_token_required or bool(asked.query.get("token"))
    examples = [
        ModelExample(
            title=_TITLES.get(request.path, ""),
            curl=write_curl(url, request, signature, PurePath(), needs_token=needs_token, separator=" \\\n  "),
            python=write_python(url, request, signature, needs_token=needs_token),
            files=name_files(request, signature),
        )
        for request in requests
    ]
    return ModelExamples(examples=examples, token_variable=TOKEN_VARIABLE if needs_token else "", is_local=is_local)


def _pick(requests: list[ExampleRequest], index: object) -> ExampleRequest:
    if not isinstance(index, int) or not 0 <= index < len(requests):
        raise NotFound("the model has no such example", why="its version may have changed", mend="reload the page")
    return requests[index]


async def _find_answered(
    gateway: Gateway, examples: dict[int, ExampleRequest], headers: dict[str, str]
) -> TestedExample:
    """Return the first example that the model answers, or else the first one with its problem."""
    refused: list[TestedExample] = []
    failures = 0
    for index, example in examples.items():
        status, problem = await _send(gateway, example, headers)
        if status == OK:
            return TestedExample(index=index, problem="")
        refused.append(TestedExample(index=index, problem=problem))
        failures += status >= SERVER_ERROR
        if failures + 1 >= FAILURES_IN_A_ROW:  # another one would make the site take the model out of service
            break
    return refused[0]


async def _send(gateway: Gateway, example: ExampleRequest, headers: dict[str, str]) -> tuple[int, str]:
    """Return the status of the response, and the text of its error."""
    if example.is_form:
        form = aiohttp.FormData(example.form_texts, quote_fields=False)
        for name, upload in example.uploads.items():
            form.add_field(name, upload.content, filename=upload.name)
        payload = form()
    else:
        body = await asyncio.to_thread(lambda: example.probe_body)
        payload = aiohttp.BytesIOPayload(io.BytesIO(body), content_type="application/json")
    headers = {**headers, "Content-Type": payload.content_type}
    try:
        async with (
            await gateway.open_session() as session,
            session.post(example.path, data=payload, headers=headers) as response,
        ):
            text = await response.content.read(PROBLEM_BYTES_MAX)  # a stream may have no end
    except (aiohttp.ClientError, TimeoutError) as error:
        raise no_answer(error) from None
    return response.status, text.decode(errors="replace") or f"status {response.status}"
