"""Questions that sites ask each other for operators, such as ``report``, ``log`` and ``drain``.

``agent.wire.questions`` declares them. Those for admins need an admin's proof for this site and this moment
(``agent.logic.identity.admin_challenges``), so that one stolen site can neither read nor stop the others. At its own
site the operator needs none.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, cast

import orjson

from agent.daemon.api.data_provenance import answering, encode
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import REMOTE_REQUESTER, Requester
from agent.daemon.core.remote_admin import REMOTE_ADMIN
from agent.daemon.core.site_names import living_names
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import (
    AtollError,
    Malformed,
    NotFound,
    NotUnderstood,
    Refused,
    TooOld,
    Unreachable,
    UsageError,
    Withheld,
)
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.json_object import read_as
from agent.logic.identity.admin_challenges import CHALLENGE_BYTES, Challenges
from agent.logic.identity.admin_names import admin_title
from agent.logic.membership.member import Member
from agent.logic.membership.roster import LOST
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import ANYONE, Recipient
from agent.wire.capability_levels import supports
from agent.wire.limits import ANSWER_BYTES_MAX
from agent.wire.mesh_calls import AdminProof, Call, Declined, Reply, SiteAnswered, SiteAsked
from agent.wire.question_types import Challenge, has_type
from agent.wire.questions import CHALLENGE, QUESTIONS, Answer, Arguments, Question

HERE = "-"
"""No site can have this name."""
TIMEOUT_S = 15.0
UNDER_WAY_MAX = 32
"""Questions that are answered at the same time. Most take milliseconds; a site that is declined asks again."""
REASON_CHARS_MAX = 400
_UPGRADE = "upgrade that site"

_log = logging.getLogger("atoll.questions")

QuestionHandler = Callable[[Mapping[str, Any], str], Awaitable[Mapping[str, Any]]]
"""Gets the arguments, and who asks, for the log."""


class _Registered(Struct):
    question: Question[Any, Any]
    answer: QuestionHandler


class SiteQuestions:
    """Answers the questions of operators at other sites, and asks for those at this one."""

    def __init__(self, site: Site, mesh: MeshClient, away: Callable[[], Iterable[str]]) -> None:
        """``away``: names of sites that are no members now because their certificates have expired."""
        self._site, self._mesh, self._away = site, mesh, away
        self._challenges = Challenges(site.me, site.identity.claims.name)
        self._questions: dict[str, _Registered] = {}
        self.on_audited: Callable[[str, str, SiteId], None] = lambda *_: None
        """Gets the question, the admin and the admin's site; set by the feature ``audit``."""
        self._under_way = 0
        self._by_name: dict[str, list[SiteId]] = {}
        self._named = 0
        """Number of members when ``_by_name`` was made; the web UI asks many sites a second."""

    def register(self, question: Question[Any, Any], answer: QuestionHandler) -> None:
        """Answer the question from now on."""
        self._questions[question.name] = _Registered(question, answer)

    # --- questions of others ---------------------------------------------------------------------
    def wrap(self, others: Handle) -> Handle:
        """Handle ``SiteAsked`` calls; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, SiteAsked):
                return await others(sender, message)
            if self._under_way >= UNDER_WAY_MAX:
                return Declined("too many queries are in progress; ask again")
            self._under_way += 1
            try:
                with answering(recipient_at(self._site, sender)):
                    body = encode(await self._answered(sender, message))
            except AtollError as error:
                return Declined(str(error)[:REASON_CHARS_MAX], is_withheld=isinstance(error, Withheld))
            finally:
                self._under_way -= 1
            if len(body) > ANSWER_BYTES_MAX:
                return Declined(f"the response is longer than {ANSWER_BYTES_MAX:,} bytes")
            return SiteAnswered(body)

        return handle

    async def _answered(self, sender: SiteId, asked: SiteAsked) -> Mapping[str, Any]:
        now = monotonic_s()
        if asked.question == CHALLENGE.name:
            challenge = os.urandom(CHALLENGE_BYTES)
            self._challenges.issue(sender, challenge, now)
            return Challenge(site=self._site.me.hex(), challenge=challenge.hex())
        known = self._known(asked.question)
        if known.question.askers == "members":
            person = "".join(filter(str.isprintable, asked.person))
            before = REMOTE_REQUESTER.set(Requester(person, is_admin=False, site=sender) if person else None)
            try:
                return await known.answer(_object(asked.arguments), short(sender))
            finally:
                REMOTE_REQUESTER.reset(before)
        self._challenges.check(sender, asked, self._site.trust.admins(), now)
        assert asked.proof is not None, "checked"
        admin = admin_title(asked.proof.author, self._site.trust.admin_names())
        answer = await known.answer(_object(asked.arguments), f"{admin} at site {short(sender)}")
        if known.question.is_audited:
            self.on_audited(asked.question, admin, sender)
        return answer

    def _known(self, name: str) -> _Registered:
        found = self._questions.get(name)
        if found is None:
            known = ", ".join(sorted(self._questions))
            raise NotFound(
                f"this version of Atoll does not know the question {name!r}", why=f"it knows {known}", mend=_UPGRADE
            )
        return found

    # --- questions to others ---------------------------------------------------------------------
    async def ask(
        self, name: str, question: Question[Arguments, Answer], arguments: Arguments, person: str = ""
    ) -> Answer:
        """Ask the site ``name`` a question that every member may ask; ``person``: see ``SiteAsked``.

        Raises:
            Malformed: the answer does not have the declared type.
            AtollError: as ``relay``.
        """
        answer = await self.relay(name, question.name, orjson.dumps(arguments), person=person)
        if not has_type(answer, question.answer):
            raise Malformed(f"{name} gives no valid response to {question.name}", why="its response cannot be read")
        return cast("Answer", read_as(question.answer, answer))

    async def relay(
        self, name: str, question: str, arguments: bytes = b"{}", proof: AdminProof | None = None, person: str = ""
    ) -> Json:
        """Pass a question to the site ``name`` in the very bytes that may be signed. ``HERE`` is this site.

        Raises:
            NotFound: there is no such site.
            Unreachable: it does not answer now.
            TooOld: its release does not know the question.
            Withheld: this site may not get the answer.
            Refused: it declines for another reason.
        """
        if name in (HERE, self._site.identity.claims.name):
            if question == CHALLENGE.name:
                return Challenge(site=self._site.me.hex(), challenge="")  # no proof is needed
            return _object(encode(await self._ask_here(question, _object(arguments))))
        member = self.member(name)
        if member.state in LOST:
            has_left = member.state == "left"
            raise _offline(name, "it was stopped" if has_left else "the other sites do not hear it")
        # A command of a later release may ask a question that is not declared here.
        if question in QUESTIONS and not supports(member.record, QUESTIONS[question].needs):
            raise _too_old(name)
        message = SiteAsked(question, arguments, proof, person)
        try:
            _, reply = await self._mesh.call(member.site, member.record.endpoint, message, TIMEOUT_S)
        except NotUnderstood:  # early 0.1 knows no questions, and its record does not show that
            raise _too_old(name) from None
        except Unreachable as error:
            raise _offline(name, error.why or error.what) from None
        if isinstance(reply, SiteAnswered):
            return _object(reply.body)
        if isinstance(reply, Declined) and reply.is_withheld:
            raise Withheld(f"{name} declines to answer", why=reply.reason)
        why = reply.reason if isinstance(reply, Declined) else "its response is of another kind"
        raise Refused(f"{name} declines to answer", why=why)

    async def _ask_here(self, question: str, arguments: Json) -> Mapping[str, Any]:
        known, admin = self._known(question), REMOTE_ADMIN.get()
        if admin is None:
            return await known.answer(arguments, "the operator")
        names = self._site.trust.admin_names()
        by = admin_title(admin.key_id, names) if admin.key_id else f"the account {admin.account!a:.80}"
        answer = await known.answer(arguments, f"{by} {admin.where}")
        if known.question.is_audited:
            self.on_audited(question, by, self._site.me)
        return answer

    def list_offline(self) -> list[str]:
        """Return the names of the other sites that ``living_names`` leaves out."""
        site = self._site
        members = site.swim.members().values()
        identities = (site.identities.get(member.site) for member in members if member.state != "alive")
        names = {identity.claims.name for identity in identities if identity is not None}
        names.update(self._away())
        return sorted(names - {site.identity.claims.name, *living_names(site)})

    def member(self, name: str) -> Member:
        """Return the member of this name; raises as ``relay``."""
        site, members = self._site, self._site.swim.members()
        known = self._by_name.get(name, [])
        is_current = all(
            site_id in members and (its := site.identities.get(site_id)) and its.claims.name == name
            for site_id in known
        )
        if self._named != len(members) or not known or not is_current:
            self._by_name, self._named = {}, len(members)
            for key in members:
                if (identity := site.identities.get(key)) is not None:
                    self._by_name.setdefault(identity.claims.name, []).append(key)
        found = [members[site_id] for site_id in self._by_name.get(name, ())]
        if found:
            return min(found, key=lambda member: member.state in LOST)
        if name in self._away():
            raise _offline(name, "its certificate has expired")
        if any(identity.claims.name == name for identity in site.identities.reinstated()):
            raise _offline(name, f"the site that had replaced it is revoked; to end it too: atoll site retire {name}")
        raise NotFound(f"no site is called {name!r:.80}", mend="atoll members lists them")


def recipient_at(site: Site, other: SiteId) -> Recipient:
    """Return another site as a recipient, in the jurisdiction that its certificate names."""
    identity = site.identities.get(other)
    if identity is None:
        return ANYONE
    return Recipient("elsewhere", identity.claims.jurisdiction, site.identities.groups, other)


def _too_old(name: str) -> TooOld:
    return TooOld(f"{name} cannot answer that", why="it runs an older version of Atoll", mend=_UPGRADE)


def _offline(name: str, why: str) -> Unreachable:
    return Unreachable(f"{name} does not respond", why=why, mend="look at that machine, or at atoll peers --why")


def _object(data: bytes) -> Json:
    try:
        value = orjson.loads(data)
    except orjson.JSONDecodeError:
        value = None
    if not isinstance(value, dict):
        raise UsageError("expected a JSON object")
    return value
