"""Asks other sites questions that need an admin's signature, with this site's own admin key.

======  =======================  ======================================================================
POST    /ask/{name}/{question}   ``{"arguments": text}`` -> the site's answer
POST    /ask/{question}          ``{"sites": [names], "arguments": text}`` -> as ``/1/questions/{question}``
POST    /sign/statistics         ``{"request": text}`` -> ``{"author", "signature"}`` for ``/1/statistics``
======  =======================  ======================================================================

They work only after ``atoll ui``. Otherwise the browser signs, and asks as the command line does
(``agent.daemon.api.site_questions``).
"""

from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.site_questions import SiteQuestionOperations, stream_answers
from agent.features.web_ui.daemon.page.document_signing import own_key
from agent.features.web_ui.logic.answers import RequestSignature
from agent.foundation.errors import UsageError
from agent.foundation.ids import SiteId
from agent.logic.identity.admin_challenges import sign_question
from agent.logic.identity.certificates import key_id
from agent.wire.questions import CHALLENGE
from agent.wire.statistics_messages import signed_text


def routes(operations: SiteQuestionOperations, admin_key: Path) -> list[web.RouteDef]:
    """Routes of this module; ``admin_key`` is the site's own, if it has one."""

    def signing(request: web.Request, text: object) -> Callable[[str], Awaitable[Json]]:
        key, question = own_key(request, admin_key), request.match_info["question"]
        if not isinstance(text, str):
            raise UsageError("arguments: expected the text of a JSON object")
        arguments = text.encode()

        async def ask_signed(name: str) -> Json:
            found = await operations.relay(name, CHALLENGE.name)
            site, challenge = (bytes.fromhex(found[part]) for part in ("site", "challenge"))
            proof = None
            if challenge:
                proof = sign_question(key, name, SiteId(site), question, challenge, arguments)
            return await operations.relay(name, question, arguments, proof)

        return ask_signed

    async def ask(request: web.Request) -> web.Response:
        body = await read_object(request, ("arguments",))
        return answer(await signing(request, body.get("arguments"))(request.match_info["name"]))

    async def ask_many(request: web.Request) -> web.StreamResponse:
        body = await read_object(request, ("sites", "arguments"))
        return await stream_answers(request, body.get("sites"), signing(request, body.get("arguments")))

    async def sign_statistics(request: web.Request) -> web.Response:
        key = own_key(request, admin_key)
        if not isinstance(text := (await read_object(request, ("request",))).get("request"), str):
            raise UsageError("request: expected the text of a JSON object")
        signature = key.sign(signed_text(text))
        return answer(RequestSignature(author=key_id(key.public_key()).hex(), signature=signature.hex()))

    return [
        web.post("/ask/{name}/{question}", ask),
        web.post("/ask/{question}", ask_many),
        web.post("/sign/statistics", sign_statistics),
    ]
