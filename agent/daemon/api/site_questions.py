"""The admin API's routes for questions to sites of the cluster (``agent.daemon.core.site_questions``).

======  ==========================  ==============================================================
POST    /1/sites/{name}/{question}  ``{"arguments": {...}, "proof": {...}}`` -> the site's answer
POST    /1/questions/{question}     ``{"sites": [names], "arguments": {...}, "proofs": {name: {...}}}``
                                    -> a line of JSON for each site, as its answer arrives:
                                    ``{"site", "answer"}``, or ``{"site", "error", "status"}``
======  ==========================  ==============================================================

``-`` is this site, which needs no proof, nor do the questions that every member may ask. For the others an admin
signs a challenge: ``proof`` is ``{"author", "challenge", "signature"}`` in hexadecimal, and ``arguments`` then is the
very text that was signed (``agent.logic.identity.admin_challenges.signed_text``).
"""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import orjson
from aiohttp import web

from agent.daemon.api.error_responses import late_failure
from agent.daemon.api.http_server import ended_at_stop
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.logins import LOGIN
from agent.daemon.api.many_sites import ask_each
from agent.daemon.api.roles import PageRoute
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.fleet_answers import SiteLine
from agent.foundation.valid_name_patterns import NAME
from agent.wire.limits import MEMBERS_MAX, QUESTION_BYTES_MAX
from agent.wire.mesh_calls import AdminProof
from agent.wire.questions import FOR_VIEWERS, QUESTIONS

ASKED_AT_ONCE_MAX = 8
"""Sites that one request asks at the same time. A site that does not answer takes 15 s."""
SITES_MAX = 2 * MEMBERS_MAX
"""Sites in one request: enough for all members, and for listed sites whose certificates have expired."""
_PROOF = {"author": 32, "challenge": 16, "signature": 64}
"""Length of each part, bytes."""


class SiteQuestionOperations(Protocol):
    """What the daemon implements."""

    async def relay(self, name: str, question: str, arguments: bytes = b"{}", proof: AdminProof | None = None) -> Json:
        """The answer of the site ``name``."""
        ...


def routes(operations: SiteQuestionOperations) -> list[web.RouteDef]:
    """Routes of this module, for ``AdminServer.start``."""

    async def ask(request: web.Request) -> web.Response:
        name, question = request.match_info["name"], request.match_info["question"]
        if not (name == "-" or NAME.fullmatch(name)) or not NAME.fullmatch(question):
            raise UsageError(f"{name!r:.80} or {question!r:.80} is not a name")
        _check_login(question, [name])
        body = await read_object(request, ("arguments", "proof"))
        arguments = _arguments(body.get("arguments", {}))
        given = body.get("proof")
        proof = None if given is None else _proof(given)
        return answer(await operations.relay(name, question, arguments, proof))

    async def ask_many(request: web.Request) -> web.StreamResponse:
        if not NAME.fullmatch(question := request.match_info["question"]):
            raise UsageError(f"{question!r:.80} is not a name")
        body = await read_object(request, ("sites", "arguments", "proofs"))
        _check_login(question, body.get("sites"))
        arguments = _arguments(body.get("arguments", {}))
        if not isinstance(given := body.get("proofs", {}), dict):
            raise UsageError("proofs: expected an object with a proof for each name")
        proofs = {name: _proof(proof) for name, proof in given.items()}
        return await stream_answers(
            request, body.get("sites"), lambda name: operations.relay(name, question, arguments, proofs.get(name))
        )

    # The site that answers records the questions that change something.
    return [
        PageRoute("admin", web.post("/1/sites/{name}/{question}", ask), logins="viewer", is_change=False),
        PageRoute("admin", web.post("/1/questions/{question}", ask_many), logins="viewer", is_change=False),
    ]


def _check_login(question: str, sites: object) -> None:
    if (login := LOGIN.get()) is None:
        return
    if not login.is_admin and question not in FOR_VIEWERS:
        raise Refused(f"only admins may do this ({question})", why=f"you are {login.title}", mend="ask an admin")
    if question in QUESTIONS and QUESTIONS[question].is_audited and isinstance(sites, list) and "-" in sites:
        raise UsageError(
            "this machine is no site, so the command needs the name of one",
            why="a login uses whichever of its sites responds",
            mend="give the name; `atoll members` lists them",
        )


async def stream_answers(
    request: web.Request, sites: object, ask: Callable[[str], Awaitable[Json]]
) -> web.StreamResponse:
    """Respond with a line for each of ``sites``, so that the answers of a large fleet are never all in memory.

    Raises:
        UsageError: ``sites`` is no list of names.
    """
    if (
        not isinstance(sites, list)
        or len(sites) > SITES_MAX
        or not all(isinstance(name, str) and (name == "-" or NAME.fullmatch(name)) for name in sites)
    ):
        raise UsageError(f"sites: expected a list of at most {SITES_MAX:,} names of sites")

    async def line_of(name: str) -> bytes:
        # Encoded here, so that an answer that cannot be is the failure of its site alone.
        return orjson.dumps(SiteLine(site=name, answer=await ask(name)))

    async def write(name: str, line: bytes | AtollError) -> None:
        if isinstance(line, AtollError):
            line = orjson.dumps(SiteLine.merge(SiteLine(site=name), late_failure(line)))
        await response.write(line + b"\n")

    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
    try:
        await response.prepare(request)
        with ended_at_stop(request):
            await ask_each(dict.fromkeys(sites), line_of, write, ASKED_AT_ONCE_MAX)
        await response.write_eof()
    except* ConnectionError:
        pass  # the reader is gone, so the other sites are not asked
    return response


def _arguments(given: object) -> bytes:
    data = given.encode() if isinstance(given, str) else orjson.dumps(given)
    if len(data) > QUESTION_BYTES_MAX:
        raise UsageError(f"arguments: {len(data):,} bytes", why=f"at most {QUESTION_BYTES_MAX:,}")
    return data


def _proof(given: Any) -> AdminProof:
    try:
        parts = [bytes.fromhex(given[key]) for key in _PROOF]
    except (KeyError, TypeError, ValueError):
        parts = []
    if [len(part) for part in parts] != [*_PROOF.values()]:
        raise UsageError(
            "proof: expected author, challenge and signature in hexadecimal",
            why=f"they have {', '.join(map(str, _PROOF.values()))} bytes",
        )
    return AdminProof(*parts)
