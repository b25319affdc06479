"""Lets an operator try a model in the web UI: passes requests on to this site's gateway, as an application's.

======  =======================  ===================================================================================
GET     /data/model/inputs       ``?name=M&version=V``: the model's metadata, as of ``/v2/models/M``
POST    /data/model/ask          the same query; the body as for ``/v2/models/M/ask``, or as for ``.../infer`` if it
                                 has the header of binary tensors
======  =======================  ===================================================================================

The browser cannot ask the gateway itself: it has another port, and may require a token. Routing, residency labels,
policies and the audit log treat these requests like all others, by the application name ``page``.
"""

from collections.abc import Awaitable, Callable
from urllib.parse import quote

import aiohttp
import orjson
from aiohttp import web
from yarl import URL

from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.models.gateway_proxy import Gateway, no_answer, pass_on
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.logic.serving.request import HEADER_NAME

REQUEST_HEADERS = ("Content-Type", "Accept", "Atoll-Residency", HEADER_NAME)
RESPONSE_HEADERS = frozenset(name.lower() for name in ("Content-Type", "Atoll-Served-By", HEADER_NAME))
TRIALS_MAX = 8
"""Requests at once; each holds a connection to the gateway."""
OK = 200


def routes(gateway: Gateway, token: Callable[[], Awaitable[str]]) -> list[web.RouteDef]:
    """Routes of this module."""
    running = 0

    async def authorization() -> dict[str, str]:
        return {"Authorization": f"Bearer {await token()}"}

    async def inputs(request: web.Request) -> web.Response:
        found = await fetch_metadata(gateway, model_path(request), await authorization())
        pictures = picture_signature(signature_of_metadata(orjson.dumps(found))) if "parameters" in found else None
        return answer(orjson.loads(pictures.metadata()) if pictures else found)

    async def ask(request: web.Request) -> web.StreamResponse:
        nonlocal running
        if running >= TRIALS_MAX:
            raise Busy("too many models are being tried concurrently", why=f"the limit is {TRIALS_MAX}")
        headers = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
        target = URL(f"{model_path(request)}/{'infer' if HEADER_NAME in headers else 'ask'}")
        running += 1
        try:
            headers |= await authorization()
            return await pass_on(gateway, request, target, headers, lambda name: name.lower() in RESPONSE_HEADERS)
        finally:
            running -= 1

    return [web.get("/data/model/inputs", inputs), web.post("/data/model/ask", ask)]


def model_path(request: web.Request) -> str:
    """Return the gateway's path of the model and version in the query."""
    name, version = request.query.get("name", ""), request.query.get("version", "")
    if not name:
        raise UsageError("name: expected a model")
    path = f"/v2/models/{quote(name, safe='')}"
    return f"{path}/versions/{quote(version, safe='')}" if version else path


async def fetch_metadata(gateway: Gateway, path: str, headers: dict[str, str]) -> Json:
    """Return what the model says of itself. A model that is loaded on request is loaded for that."""
    try:
        async with await gateway.open_session() as session, session.get(path, headers=headers) as response:
            found: Json = orjson.loads(await response.read())
    except (aiohttp.ClientError, TimeoutError, orjson.JSONDecodeError) as error:
        raise no_answer(error) from None
    if response.status != OK:
        raise NotFound("no site can describe this model right now", why=str(found.get("error", "")))
    return found
