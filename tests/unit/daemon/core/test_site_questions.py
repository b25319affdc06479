"""Sites answer members' questions, and those of admins only with a proof."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.daemon.core import site_questions as module
from agent.daemon.core.site_questions import SiteQuestions
from agent.foundation.errors import (
    Malformed,
    NotFound,
    NotUnderstood,
    Refused,
    TooOld,
    Unreachable,
    UsageError,
    Withheld,
)
from agent.foundation.ids import SiteId
from agent.logic.identity.admin_challenges import sign_question
from agent.logic.identity.certificates import key_id
from agent.wire.capability_levels import OWN_LEVEL
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Declined, Done, Have, SiteAnswered, SiteAsked
from agent.wire.questions import DOWNLOADS, DRAIN, REPORT

ROME, PARIS = SiteId(b"r" * 32), SiteId(b"p" * 32)
KEY = Ed25519PrivateKey.from_private_bytes(b"k" * 32)


def named(name: str) -> Any:
    return SimpleNamespace(claims=SimpleNamespace(name=name, jurisdiction="IT" if name == "rome" else "FR"))


def made(me=ROME, name="rome", state="alive", call=None, level=OWN_LEVEL) -> SiteQuestions:
    """``me`` knows the site paris, or rome if it is paris itself."""
    other, its_name = (PARIS, "paris") if me == ROME else (ROME, "rome")
    member = SimpleNamespace(
        site=other,
        state=state,
        record=SimpleNamespace(endpoint=Endpoint("10.0.0.2", 7411, 7412), level=level, features=0),
    )
    site: Any = SimpleNamespace(
        me=me,
        identity=named(name),
        identities=SimpleNamespace(get={other: named(its_name)}.get, groups=(), reinstated=list),
        swim=SimpleNamespace(members=lambda: {other: member}),
        trust=SimpleNamespace(admin_names=dict, admins=lambda: {key_id(KEY.public_key()): KEY.public_key()}),
    )
    questions = SiteQuestions(site, SimpleNamespace(call=call), lambda: ["oslo"])
    questions.register(REPORT, AsyncMock(return_value={"name": name}))
    questions.register(DRAIN, AsyncMock(side_effect=lambda given, by: {**given, "by": by}))
    return questions


def connected() -> SiteQuestions:
    """Rome, whose calls paris answers."""
    handle = made(PARIS, "paris").wrap(AsyncMock())

    async def call(site, _endpoint, message, _timeout_s):
        return site, await handle(ROME, message)

    return made(call=call)


async def test_every_member_may_ask_for_the_report():
    assert await connected().relay("paris", "report") == {"name": "paris"}


async def test_only_an_admin_may_drain_another_site():
    questions, arguments = connected(), b'{"now": true}'
    with pytest.raises(Refused, match="only admins may ask for drain"):
        await questions.relay("paris", "drain")
    found = await questions.relay("paris", "challenge")
    assert found["site"] == PARIS.hex()
    proof = sign_question(KEY, "paris", PARIS, "drain", bytes.fromhex(found["challenge"]), arguments)
    answer = await questions.relay("paris", "drain", arguments, proof)
    assert answer["now"] is True
    assert answer["by"].startswith("admin ")
    with pytest.raises(Refused, match="used before"):
        await questions.relay("paris", "drain", arguments, proof)


async def test_a_question_meant_for_another_site_is_refused():
    questions = connected()
    # The site that passes the question on has named paris instead of oslo.
    found = await questions.relay("paris", "challenge")
    proof = sign_question(KEY, "oslo", PARIS, "drain", bytes.fromhex(found["challenge"]), b"{}")
    with pytest.raises(Refused, match="signed for another site"):
        await questions.relay("paris", "drain", b"{}", proof)


async def test_the_operator_needs_no_proof_at_the_own_site():
    assert await made().relay("rome", "drain") == {"by": "the operator"}
    with pytest.raises(UsageError, match="JSON object"):
        await made().relay("rome", "drain", b"[1]")


async def test_sites_that_cannot_answer_are_told_apart():
    with pytest.raises(NotFound, match="no site is called"):
        await made().relay("bonn", "report")
    with pytest.raises(Unreachable, match="oslo does not respond; its certificate has expired"):
        await made().relay("oslo", "report")
    with pytest.raises(Unreachable, match="paris does not respond; the other sites do not"):
        await made(state="dead").relay("paris", "report")
    gone = AsyncMock(side_effect=Unreachable("70707070 does not respond", why="no response in time"))
    with pytest.raises(Unreachable, match="paris does not respond; no response in time"):
        await made(call=gone).relay("paris", "report")
    older = AsyncMock(side_effect=NotUnderstood("70707070 refused the call"))
    with pytest.raises(TooOld, match="paris cannot answer that; it runs an older version"):
        await made(call=older).relay("paris", "report")
    with pytest.raises(Refused, match="does not know the question 'weather'"):
        await connected().relay("paris", "weather")


async def test_other_calls_go_on_and_too_many_questions_do_not(monkeypatch):
    questions = made()
    handle = questions.wrap(AsyncMock(return_value=Done()))
    assert await handle(PARIS, Have(())) == Done()
    monkeypatch.setattr(module, "UNDER_WAY_MAX", 1)
    gate = asyncio.Event()

    async def slow(_given, _by):
        await gate.wait()
        return {}

    questions.register(replace(REPORT, name="slow"), slow)
    first = asyncio.create_task(handle(PARIS, SiteAsked("slow", b"{}")))
    await asyncio.sleep(0)
    assert isinstance(await handle(PARIS, SiteAsked("slow", b"{}")), Declined)
    gate.set()
    assert await first == SiteAnswered(b"{}")
    questions.register(replace(REPORT, name="long"), AsyncMock(return_value={"x": "y" * (1 << 20)}))
    answer = await handle(PARIS, SiteAsked("long", b"{}"))
    assert isinstance(answer, Declined)
    assert json.dumps(answer.reason).count("longer") == 1


async def test_the_level_decides_whether_a_site_is_too_old_and_its_words_do_not():
    call = AsyncMock(return_value=(PARIS, Declined("it runs an older version; does not know the question")))
    with pytest.raises(TooOld):
        await made(call=call, level=DOWNLOADS.needs - 1).ask("paris", DOWNLOADS, {})
    call.assert_not_called()
    with pytest.raises(Refused) as raised:
        await made(call=call, level=DOWNLOADS.needs).ask("paris", DOWNLOADS, {})
    assert raised.type is Refused


@pytest.mark.parametrize(
    ("reply", "error"), [(Declined("no", is_withheld=True), Withheld), (SiteAnswered(b'{"downloads": 1}'), Malformed)]
)
async def test_a_withheld_or_mistyped_answer_raises_its_own_error(reply, error):
    with pytest.raises(error):
        await made(call=AsyncMock(return_value=(PARIS, reply))).ask("paris", DOWNLOADS, {})


@pytest.mark.parametrize("state", ["suspect", "dead", "left"])
def test_offline_sites_include_stopped_and_expired_ones(state):
    assert made().list_offline() == ["oslo"]
    assert made(state=state).list_offline() == ["oslo", "paris"]
