"""Sites answer members' questions, and those of admins only with a proof."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.daemon.core import site_questions as module
from agent.daemon.core.site_questions import SiteQuestions
from agent.foundation.errors import NotFound, Refused, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.identity.admin_challenges import sign_question
from agent.identity.certificates import key_id
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Declined, Done, Have, SiteAnswered, SiteAsked

ROME, PARIS = SiteId(b"r" * 32), SiteId(b"p" * 32)
KEY = Ed25519PrivateKey.from_private_bytes(b"k" * 32)


def named(name: str) -> Any:
    return SimpleNamespace(claims=SimpleNamespace(name=name, jurisdiction="IT" if name == "rome" else "FR"))


def made(me=ROME, name="rome", state="alive", call=None) -> SiteQuestions:
    """``me`` knows the site paris, or rome if it is paris itself."""
    other, its_name = (PARIS, "paris") if me == ROME else (ROME, "rome")
    member = SimpleNamespace(site=other, state=state, record=SimpleNamespace(endpoint=Endpoint("10.0.0.2", 7411, 7412)))
    site: Any = SimpleNamespace(
        me=me,
        identity=named(name),
        identities=SimpleNamespace(get={other: named(its_name)}.get, groups=()),
        swim=SimpleNamespace(members=lambda: {other: member}),
        trust=SimpleNamespace(admin_names=dict, admins=lambda: {key_id(KEY.public_key()): KEY.public_key()}),
    )
    questions = SiteQuestions(site, SimpleNamespace(call=call), lambda: ["oslo"])
    questions.register("report", AsyncMock(return_value={"name": name}), is_for_members=True)
    questions.register("drain", AsyncMock(side_effect=lambda given, by: {**given, "by": by}))
    return questions


def connected() -> SiteQuestions:
    """Rome, whose calls paris answers."""
    handle = made(PARIS, "paris").wrap(AsyncMock())

    async def call(site, _endpoint, message, _timeout_s):
        return site, await handle(ROME, message)

    return made(call=call)


async def test_every_member_may_ask_for_the_report():
    assert await connected().ask("paris", "report") == {"name": "paris"}


async def test_only_an_admin_may_drain_another_site():
    questions, arguments = connected(), b'{"now": true}'
    with pytest.raises(Refused, match="only admins may ask for drain"):
        await questions.ask("paris", "drain")
    found = await questions.ask("paris", "challenge")
    assert found["site"] == PARIS.hex()
    proof = sign_question(KEY, "paris", PARIS, "drain", bytes.fromhex(found["challenge"]), arguments)
    answer = await questions.ask("paris", "drain", arguments, proof)
    assert answer["now"] is True
    assert answer["by"].startswith("admin ")
    with pytest.raises(Refused, match="used before"):
        await questions.ask("paris", "drain", arguments, proof)


async def test_a_question_meant_for_another_site_is_refused():
    questions = connected()
    # The site that passes the question on has named paris instead of oslo.
    found = await questions.ask("paris", "challenge")
    proof = sign_question(KEY, "oslo", PARIS, "drain", bytes.fromhex(found["challenge"]), b"{}")
    with pytest.raises(Refused, match="signed for another site"):
        await questions.ask("paris", "drain", b"{}", proof)


async def test_the_operator_needs_no_proof_at_the_own_site():
    assert await made().ask("rome", "drain") == {"by": "the operator"}
    with pytest.raises(UsageError, match="JSON object"):
        await made().ask("rome", "drain", b"[1]")


async def test_sites_that_cannot_answer_are_told_apart():
    with pytest.raises(NotFound, match="no site is called"):
        await made().ask("bonn", "report")
    with pytest.raises(Unreachable, match="oslo does not answer; its certificate has expired"):
        await made().ask("oslo", "report")
    with pytest.raises(Unreachable, match="paris does not answer; the other sites do not"):
        await made(state="dead").ask("paris", "report")
    gone = AsyncMock(side_effect=Unreachable("70707070 does not answer", why="no answer in time"))
    with pytest.raises(Unreachable, match="paris does not answer; no answer in time"):
        await made(call=gone).ask("paris", "report")
    old = "unknown message tag 21; a newer version may have sent it"
    older = AsyncMock(side_effect=Unreachable("70707070 refused the call", why=old))
    with pytest.raises(Refused, match="paris cannot answer that; it runs an older version"):
        await made(call=older).ask("paris", "report")
    with pytest.raises(Refused, match="does not know the question 'weather'"):
        await connected().ask("paris", "weather")


async def test_other_calls_go_on_and_too_many_questions_do_not(monkeypatch):
    questions = made()
    handle = questions.wrap(AsyncMock(return_value=Done()))
    assert await handle(PARIS, Have(())) == Done()
    monkeypatch.setattr(module, "UNDER_WAY_MAX", 1)
    gate = asyncio.Event()

    async def slow(_given, _by):
        await gate.wait()
        return {}

    questions.register("slow", slow, is_for_members=True)
    first = asyncio.create_task(handle(PARIS, SiteAsked("slow", b"{}")))
    await asyncio.sleep(0)
    assert isinstance(await handle(PARIS, SiteAsked("slow", b"{}")), Declined)
    gate.set()
    assert await first == SiteAnswered(b"{}")
    questions.register("long", AsyncMock(return_value={"x": "y" * (1 << 20)}), is_for_members=True)
    answer = await handle(PARIS, SiteAsked("long", b"{}"))
    assert isinstance(answer, Declined)
    assert json.dumps(answer.reason).count("longer") == 1
