"""Questions that sites ask each other for operators, such as ``report``, ``log`` and ``drain``.

A question has a name, and takes and gives a JSON object. Every member may ask for ``report`` and ``challenge``.
All others need an admin's proof for this site and this moment (``agent.identity.admin_challenges``), so that one
stolen site can neither read nor stop the others. At its own site the operator needs none.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import orjson

from agent.daemon.api.derived import answering, encode
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import REMOTE_REQUESTER, Requester
from agent.daemon.core.remote_admin import REMOTE_ADMIN
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Refused, Unreachable, UsageError
from agent.foundation.ids import SiteId, short
from agent.identity.admin_challenges import CHALLENGE_BYTES, Challenges
from agent.identity.admin_names import admin_title
from agent.membership.member import Member
from agent.membership.roster import LOST
from agent.site.site import Site
from agent.training.origin_policy import ANYONE, Recipient
from agent.wire.limits import ANSWER_BYTES_MAX
from agent.wire.mesh_calls import AdminProof, Call, Declined, Reply, SiteAnswered, SiteAsked

CHALLENGE = "challenge"
HERE = "-"
"""No site can have this name."""
TIMEOUT_S = 15.0
UNDER_WAY_MAX = 32
"""Questions that are answered at the same time. Most take milliseconds; a site that is declined asks again."""
REASON_CHARS_MAX = 400
_OLDER = "unknown message tag"
"""The error with which sites of earlier releases answer any question."""
_UPGRADE = "upgrade that site"

_log = logging.getLogger("atoll.questions")

QuestionHandler = Callable[[Mapping[str, Any], str], Awaitable[Json]]
"""Gets the arguments, and who asks, for the log."""


@dataclass(frozen=True, slots=True)
class _Question:
    answer: QuestionHandler
    is_for_members: bool


class SiteQuestions:
    """Answers the questions of operators at other sites, and asks for those at this one."""

    def __init__(self, site: Site, mesh: MeshClient, away: Callable[[], Iterable[str]]) -> None:
        """``away``: names of sites that are no members now because their certificates have expired."""
        self._site, self._mesh, self._away = site, mesh, away
        self._challenges = Challenges(site.me, site.identity.claims.name)
        self._questions: dict[str, _Question] = {}
        self.on_admin_answered: Callable[[str, str, SiteId], None] = lambda *_: None
        """Gets the question, the admin and the admin's site; set by the feature ``audit``."""
        self._under_way = 0
        self._by_name: dict[str, list[SiteId]] = {}
        self._named = 0
        """Number of members when ``_by_name`` was made; the web UI asks many sites a second."""

    def register(self, name: str, answer: QuestionHandler, *, is_for_members: bool = False) -> None:
        """Answer the question ``name``; from other sites only admins may ask it, unless ``is_for_members``."""
        self._questions[name] = _Question(answer, is_for_members)

    # --- questions of others ---------------------------------------------------------------------
    def wrap(self, others: Handle) -> Handle:
        """Handle ``SiteAsked`` calls; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, SiteAsked):
                return await others(sender, message)
            if self._under_way >= UNDER_WAY_MAX:
                return Declined("too many questions are being answered; ask again")
            self._under_way += 1
            try:
                with answering(recipient_at(self._site, sender)):
                    body = encode(await self._answered(sender, message))
            except AtollError as error:
                return Declined(str(error)[:REASON_CHARS_MAX])
            finally:
                self._under_way -= 1
            if len(body) > ANSWER_BYTES_MAX:
                return Declined(f"the answer is longer than {ANSWER_BYTES_MAX:,} bytes")
            return SiteAnswered(body)

        return handle

    async def _answered(self, sender: SiteId, asked: SiteAsked) -> Json:
        now = monotonic_s()
        if asked.question == CHALLENGE:
            challenge = os.urandom(CHALLENGE_BYTES)
            self._challenges.issue(sender, challenge, now)
            return {"site": self._site.me.hex(), "challenge": challenge.hex()}
        question = self._known(asked.question)
        if question.is_for_members:
            person = "".join(filter(str.isprintable, asked.person))
            before = REMOTE_REQUESTER.set(Requester(person, is_admin=False, site=sender) if person else None)
            try:
                return await question.answer(_object(asked.arguments), short(sender))
            finally:
                REMOTE_REQUESTER.reset(before)
        self._challenges.check(sender, asked, self._site.trust.admins(), now)
        assert asked.proof is not None, "checked"
        admin = admin_title(asked.proof.author, self._site.trust.admin_names())
        answer = await question.answer(_object(asked.arguments), f"{admin} at site {short(sender)}")
        self.on_admin_answered(asked.question, admin, sender)
        return answer

    def _known(self, name: str) -> _Question:
        found = self._questions.get(name)
        if found is None:
            known = ", ".join(sorted(self._questions))
            raise NotFound(
                f"this version of Atoll does not know the question {name!r}", why=f"it knows {known}", mend=_UPGRADE
            )
        return found

    # --- questions to others ---------------------------------------------------------------------
    async def ask(
        self, name: str, question: str, arguments: bytes = b"{}", proof: AdminProof | None = None, person: str = ""
    ) -> Json:
        """Ask the site ``name``; ``HERE`` is this one, as is its own name.

        Raises:
            NotFound: there is no such site.
            Unreachable: it does not answer now.
            Refused: it declines, or is older than the question.
        """
        if name in (HERE, self._site.identity.claims.name):
            if question == CHALLENGE:
                return {"site": self._site.me.hex(), "challenge": ""}  # no proof is needed
            return _object(encode(await self._ask_here(question, _object(arguments))))
        member = self.member(name)
        if member.state in LOST:
            has_left = member.state == "left"
            raise _offline(name, "it was stopped" if has_left else "the other sites do not hear it")
        message = SiteAsked(question, arguments, proof, person)
        try:
            _, reply = await self._mesh.call(member.site, member.record.endpoint, message, TIMEOUT_S)
        except Unreachable as error:
            if _OLDER in error.why:
                why = "it runs an older version of Atoll"
                raise Refused(f"{name} cannot answer that", why=why, mend=_UPGRADE) from None
            raise _offline(name, error.why or error.what) from None
        if isinstance(reply, SiteAnswered):
            return _object(reply.body)
        why = reply.reason if isinstance(reply, Declined) else "its answer is of another kind"
        raise Refused(f"{name} declines to answer", why=why)

    async def _ask_here(self, question: str, arguments: Json) -> Json:
        known, admin = self._known(question), REMOTE_ADMIN.get()
        if admin is None:
            return await known.answer(arguments, "the operator")
        names = self._site.trust.admin_names()
        by = admin_title(admin.key_id, names) if admin.key_id else f"the account {admin.account!a:.80}"
        answer = await known.answer(arguments, f"{by} in the web UI")
        self.on_admin_answered(question, by, self._site.me)
        return answer

    def member(self, name: str) -> Member:
        """Return the member of this name; raises as ``ask``."""
        site, members = self._site, self._site.swim.members()
        known = self._by_name.get(name, [])
        is_current = all(
            one in members and (its := site.identities.get(one)) and its.claims.name == name for one in known
        )
        if self._named != len(members) or not known or not is_current:
            self._by_name, self._named = {}, len(members)
            for key in members:
                if (identity := site.identities.get(key)) is not None:
                    self._by_name.setdefault(identity.claims.name, []).append(key)
        found = [members[one] for one in self._by_name.get(name, ())]
        if found:
            return min(found, key=lambda member: member.state in LOST)
        if name in self._away():
            raise _offline(name, "its certificate has expired")
        raise NotFound(f"no site is called {name!r:.80}", mend="atoll members lists them")


def recipient_at(site: Site, other: SiteId) -> Recipient:
    """Return another site as a recipient, in the jurisdiction that its certificate names."""
    identity = site.identities.get(other)
    return ANYONE if identity is None else Recipient("elsewhere", identity.claims.jurisdiction, site.identities.groups)


def _offline(name: str, why: str) -> Unreachable:
    return Unreachable(f"{name} does not answer", why=why, mend="look at that machine, or at atoll peers --why")


def _object(data: bytes) -> Json:
    try:
        value = orjson.loads(data)
    except orjson.JSONDecodeError:
        value = None
    if not isinstance(value, dict):
        raise UsageError("expected a JSON object")
    return value
