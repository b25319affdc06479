"""Answers machines that ask to be enrolled, and the admins who decide about them.

Before an issuer admits a machine, it asks the other issuers what they have admitted. An enrolment key's limit is
therefore exact while the issuers reach each other. An issuer that does not answer is skipped, because new sites must be
able to join during an outage.
"""

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

from agent.daemon.api.data_provenance import Answerer, answer_with
from agent.daemon.api.json_bodies import read_hex
from agent.daemon.api.many_sites import answer_within, ask_fleet
from agent.daemon.core.remote_admin import require_key_to_replace
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.store_queries import read_rows
from agent.daemon.trust.join_server import JoinServer
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.drivers.database.store import Store
from agent.drivers.mesh.routes import JOIN_BODY_BYTES_MAX
from agent.drivers.system.clock import wall, wall_s
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Malformed, Refused, Unreachable, UsageError
from agent.foundation.fleet_answers import Unanswered
from agent.foundation.ids import ID_BYTES, SiteId, short
from agent.logic.identity.certificates import EXPIRED_GRACE, Identity, verify_passport
from agent.logic.identity.enrolment.admissions import Admission, Admissions, AdmissionTerms, keys_in_force
from agent.logic.identity.enrolment.requests import ADDRESSES_MAX, EnrolReply, EnrolRequest, check_request
from agent.logic.identity.enrolment.waiting_machines import WaitingMachines
from agent.logic.membership.member_addresses import addresses_of, is_hidden
from agent.logic.membership.roster import LOST
from agent.logic.site.site import Site
from agent.wire.answers.enrolment import MachineDecided, Machines, WaitingMachine
from agent.wire.catalog_documents import EnrolmentKey
from agent.wire.documents.kinds import key_of
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.question_types import AdmissionsCopied, AdmissionsPage, AdmissionsRequest, KeyUses
from agent.wire.questions import ACCEPT, ADMISSIONS, CHALLENGE, COPY_ADMISSIONS, ENROLLED, NOTHING, REJECT, WAITING

ROWS = "enrolled "
"""Prefix of the keys under which the table ``meta`` stores admissions."""
PAGE = 2000
"""Admissions in one answer, of about 300 bytes each."""
PAGES_MAX = 50
ASK_S = 5.0
"""Time for another issuer's answer; a machine's connection lasts 20 s."""
COPY_EVERY_S = 60.0
"""How often issuers copy each other's admissions while a key can be used."""

_log = logging.getLogger("atoll.joining")


class EnrolmentIssuer:
    """Enrols machines. At a site that is not an issuer, it only tells them where the issuers are."""

    def __init__(self, site: Site, joining: JoinServer, store: Store, questions: SiteQuestions) -> None:
        self._site = site
        self._joining = joining
        self._store = store
        self._questions = questions
        self._admissions, self._waiting = Admissions(), WaitingMachines()
        self._lock = asyncio.Lock()
        self._under_way: list[Admission] = []
        self._run = os.urandom(8).hex()
        """A random id of this run.

        When it changes, other issuers know that positions in ``Admissions.in_order`` are new.
        """
        self._copied: dict[str, AdmissionsRequest] = {}
        """How far each other issuer's admissions were copied."""

    async def load(self) -> None:
        """Read the admissions from the database."""
        query = "SELECT value FROM meta WHERE key LIKE ?"
        rows = await read_rows(self._store, query, f"{ROWS}%")
        self._admissions = Admissions(unpack(Admission, row["value"]) for row in rows)

    def issuers(self, *, with_retired: bool = False) -> dict[SiteId, str]:
        """Names of the known issuers."""
        site = self._site
        skipped = frozenset() if with_retired else retired_issuers(site)
        holders = (SiteId(holder.site) for key, holder in site.trust.holders().items() if key not in skipped)
        known = (site.identity if site_id == site.me else site.identities.get(site_id) for site_id in holders)
        found = {identity.site: identity.claims.name for identity in known if identity is not None}
        return found | ({site.me: site.identity.claims.name} if self._joining.is_issuer else {})

    def enrolment_keys(self) -> list[EnrolmentKey]:
        """The cluster's enrolment keys, also revoked ones."""
        return keys_in_force(self._site.catalog.of_kind(EnrolmentKey))

    def has_admin(self, key: EnrolmentKey) -> bool:
        """Whether the key's terms are signed by somebody who may still sign, or are being taken over."""
        entry = self._site.catalog.get(key_of(key))
        return entry is not None and entry.document.author in self._site.removed_keys.counting()

    def addresses(self) -> tuple[tuple[str, int], ...]:
        """Where issuers can be called; every issuer's best address comes before the second best of any."""
        members, lists = self._site.swim.members(), []
        for site in self.issuers():
            if site == self._site.me:
                lists.append((is_hidden(self._site.swim.record), self._joining.seeds))
            elif member := members.get(site):
                own = tuple((address.host, address.port) for address in addresses_of(member.record))
                lists.append((is_hidden(member.record), own))
        ranked = sorted((is_closed, rank, address) for is_closed, own in lists for rank, address in enumerate(own))
        return tuple(dict.fromkeys(address for *_, address in ranked))[:ADDRESSES_MAX]

    def running_sites(self) -> dict[tuple[str, int], str]:
        """Names of the running sites by address. Any of them tells a machine where the issuers are."""
        site = self._site
        known = [
            (site.identities.get(member.site), member.record)
            for member in site.swim.members().values()
            if member.state not in LOST
        ]
        found = dict.fromkeys(self._joining.seeds, site.identity.claims.name)
        for identity, record in (*known, (site.identity, site.swim.record)):
            if identity is not None:
                found |= {(address.host, address.port): identity.claims.name for address in addresses_of(record)}
        return found

    # --- machines --------------------------------------------------------------------------------
    async def answer(self, body: bytes, address: str) -> bytes:
        """The packed reply to a packed request from ``address``.

        Raises:
            Malformed: not a request.
            AtollError: the machine cannot be enrolled, or cannot wait; says why.
        """
        request = unpack(EnrolRequest, body, JOIN_BODY_BYTES_MAX)
        machine = check_request(self._site.me, request)
        if self._site.duplicates.state == "left":
            raise Refused("this site has left the mesh")
        if request.is_probe:
            return pack(EnrolReply("runs" if await self._runs(self._original(request)) else "silent"))
        terms = self._terms(request)
        if not self._joining.is_issuer:
            return pack(EnrolReply("elsewhere", issuers=self.addresses()))
        if self._site.identities.is_gone(machine):
            raise Refused("this key is revoked or retired", mend="empty the identity directory for a new key")
        admission = self._to_collect(terms, machine)
        if admission is None and terms.accepts_all and not self._lock.locked():
            # If its name is taken or an issuer is busy, it waits like any other, and asks again.
            with suppress(UsageError):
                admission = await self._admit(machine, terms, terms.automatic_name(machine))
            terms = self._terms(request)  # the key may have been revoked meanwhile
        if admission is None:
            return pack(self._wait(machine, request, terms, address))
        self._waiting.remove(machine)
        claims = terms.claims(self._site.trust.cluster, admission.name, request.gossip_public_key)
        unseen = self._admissions.named(admission.name, wall_s()) if admission.replaces else []
        credentials = self._joining.credentials(request, claims, [admitted.site for admitted in unseen])
        return pack(EnrolReply("admitted", issuers=self.addresses(), credentials=credentials))

    def _wait(self, machine: SiteId, request: EnrolRequest, terms: AdmissionTerms, address: str) -> EnrolReply:
        self._admissions.require_room(terms, machine)
        now_s = wall_s()
        waiting = self._waiting.heard(machine, request, terms, address, now_s)
        if waiting.since_s == now_s:
            _log.info("machine %s (%s) waits to be accepted", short(machine), terms.title)
        again_s = self._waiting.again_s(waiting)
        return EnrolReply("rejected" if waiting.is_rejected else "waiting", again_s, self.addresses())

    def _terms(self, request: EnrolRequest) -> AdmissionTerms:
        """Return the terms of the request's enrolment key; raises ``Refused`` if that key admits nobody now."""
        if request.original is not None:
            return AdmissionTerms.of_copy(self._original(request))
        trust = self._site.trust
        for key in self.enrolment_keys():
            if key.public_key == request.key and self.has_admin(key):
                if trust.jurisdictions and key.jurisdiction not in trust.jurisdictions:
                    raise Refused(f"new sites may no longer be in {key.jurisdiction}")
                return AdmissionTerms.of_key(key, wall_s())
        raise Refused(
            "this site knows no such enrolment key",
            why="it has not arrived here yet, another key has its name now, or its admin was removed",
            mend="atoll enrol key list shows the keys",
        )

    def _original(self, request: EnrolRequest) -> Identity:
        """The site whose key has signed the request."""
        if request.original is None:
            raise Refused("the request names no site")
        trust = self._site.trust
        original = verify_passport(request.original, trust.root, wall(), trust.reasons(), grace=EXPIRED_GRACE)
        if original.public_key.public_bytes_raw() != request.key:
            raise Refused(f"the request is not signed by {original.claims.name}")
        self._site.identities.require_current(original)
        return original

    async def _runs(self, original: Identity) -> bool:
        """Whether a process with this site's key answers now.

        Raises:
            NotFound: this site has not heard of it.
        """
        if original.site == self._site.me:
            return True
        present = self._site.identities.known(original.site) or original  # the copy may be older than a rename
        try:
            answer = await self._questions.ask(present.claims.name, CHALLENGE, NOTHING)
        except Unreachable:
            return False
        return answer.site == original.site.hex()

    def _to_collect(self, terms: AdmissionTerms, machine: SiteId) -> Admission | None:
        found = self._admissions.to_collect(terms.key, machine, wall_s())
        if found and not found.replaces and self._joining.sites_named(found.name) - {machine}:
            return None  # a site has joined under that name since
        return found

    async def _admit(self, machine: SiteId, terms: AdmissionTerms, name: str, *, replaces: bool = False) -> Admission:
        """Decide, and store the admission; raises as ``Admissions.check``."""
        if name == self._site.identity.claims.name:
            raise Refused(f"the name {name} is this issuer's own", mend="choose another name")
        async with self._lock:
            wanted = Admission(terms.key, machine, name, wall_s(), replaces)
            self._admissions.check(wanted, terms, self._holders(wanted))
            self._under_way = [wanted]
            try:
                elsewhere, _ = await self._copy_admissions()
                self._admissions.check(wanted, terms, self._holders(wanted), elsewhere)
                await self._record([wanted])
            finally:
                self._under_way = []
        return wanted

    def _holders(self, wanted: Admission) -> set[SiteId]:
        admitted = (admission.site for admission in self._admissions.named(wanted.name, wanted.at_s))
        living = {site for site in admitted if not self._site.identities.is_gone(site)}
        living = {site for site in living if not self._joining.has_other_name(site, wanted.name)}
        return (living | self._joining.sites_named(wanted.name)) - {wanted.site}

    async def _record(self, admissions: list[Admission]) -> None:
        await self._store.commit(
            [
                Put("meta", {"key": f"{ROWS}{admission.key.hex()} {admission.site.hex()}", "value": pack(admission)})
                for admission in admissions
            ]
        )
        for admission in admissions:
            self._admissions.add(admission)

    # --- other issuers ---------------------------------------------------------------------------
    async def keep_copying(self) -> None:
        """Keep copying the other issuers' admissions, so that a key's limit still holds when an issuer is lost."""
        while True:
            await asyncio.sleep(COPY_EVERY_S)
            if self._joining.is_issuer and any(
                key.is_active and wall_s() < key.expires_at_s for key in self.enrolment_keys()
            ):
                async with self._lock:
                    await self._copy_admissions()

    async def _copy_admissions(self) -> tuple[list[Admission], list[Unanswered]]:
        """Store the other issuers' admissions. Return those that they are still deciding, and who has not answered."""
        others = [name for site, name in self.issuers(with_retired=True).items() if site != self._site.me]
        made: dict[str, list[Admission]] = {name: [] for name in others}
        under_way: dict[str, list[Admission]] = {}

        async def read_pages(name: str) -> None:
            for _ in range(PAGES_MAX):
                answer = await answer_within(ASK_S, self._questions.ask(name, ADMISSIONS, self._copied.get(name, {})))
                page = _unpack_admissions(answer.made)
                under_way[name] = _unpack_admissions(answer.under_way)
                made[name] += page
                self._copied[name] = {"run": answer.run, "after": answer.after}
                if len(page) < PAGE:
                    break

        found = await ask_fleet(others, read_pages, sites_max=None)
        for name, error in found.failures.items():
            _log.debug("the issuer %s does not tell its admissions: %s", name, error)
        for admissions in made.values():
            news = [replace(admission, is_own=False) for admission in admissions if self._admissions.is_news(admission)]
            if news:
                await self._record(news)
        return list(chain.from_iterable(under_way.values())), found.list_unanswered()

    async def _tell_admissions(self, arguments: Mapping[str, Any], _: str) -> AdmissionsPage:
        after = arguments.get("after")
        if arguments.get("run") != self._run or type(after) is not int or after < 0:
            after = 0
        page = self._admissions.in_order[after : after + PAGE]
        return AdmissionsPage(
            run=self._run,
            after=after + len(page),
            made=[pack(admission).hex() for admission in page],
            under_way=[pack(admission).hex() for admission in self._under_way],
        )

    async def _tell_counts(self, _: Mapping[str, Any], by: str) -> KeyUses:  # noqa: ARG002 - the same for all
        keys = self.enrolment_keys()
        return KeyUses(used={key.name: self._admissions.used[key.public_key] for key in keys})

    # --- admins ----------------------------------------------------------------------------------
    def questions(self) -> list[Answerer]:
        """The questions that this module answers."""
        return [
            answer_with(ADMISSIONS, self._tell_admissions),
            answer_with(ENROLLED, self._tell_counts),
            answer_with(WAITING, self._list),
            answer_with(ACCEPT, self._accept),
            answer_with(REJECT, self._reject),
            answer_with(COPY_ADMISSIONS, self._copy_now),
        ]

    async def _copy_now(self, _: Mapping[str, Any], by: str) -> AdmissionsCopied:  # noqa: ARG002 - the same for all
        """Copy the admissions before a retired issuer is switched off, so that they still count against the limits."""
        async with self._lock:
            _under_way, unanswered = await self._copy_admissions()
        return AdmissionsCopied(unanswered=unanswered)

    async def _list(self, _: Mapping[str, Any], by: str) -> Machines:  # noqa: ARG002 - the same for all
        rows = [
            WaitingMachine(
                machine=site.hex(),
                **asdict(machine.request.machine.printable()),
                address=machine.address,
                key=machine.terms.title,
                names=machine.terms.names,
                region=machine.terms.place.region,
                tier=machine.terms.place.tier,
                jurisdiction=machine.terms.place.jurisdiction,
                since=machine.since_s,
                heard=machine.heard_s,
                is_rejected=machine.is_rejected,
                issuer=self._site.identity.claims.name,
            )
            for site, machine in self._waiting.listed(wall_s()).items()
        ]
        return Machines(machines=rows)

    async def _accept(self, arguments: Mapping[str, Any], by: str) -> MachineDecided:
        """Accept ``machine``, optionally with ``name`` and ``replace``; answers with the new site's ``name``."""
        if replaces := arguments.get("replace") is True:
            require_key_to_replace()
        machine = SiteId(read_hex(arguments.get("machine"), ID_BYTES, "machine"))
        terms = self._terms(self._waiting.get(machine, wall_s()).request)
        name = arguments.get("name") or terms.automatic_name(machine)
        if not isinstance(name, str):
            raise UsageError("name: expected text")
        await self._admit(machine, terms, name, replaces=replaces)
        self._waiting.remove(machine)
        _log.info("machine %s (%s) is accepted as %s by %s", short(machine), terms.title, name, by)
        return MachineDecided(machine=machine.hex(), name=name)

    async def _reject(self, arguments: Mapping[str, Any], by: str) -> MachineDecided:
        machine = SiteId(read_hex(arguments.get("machine"), ID_BYTES, "machine"))
        self._waiting.get(machine, wall_s()).is_rejected = True
        _log.info("machine %s is rejected by %s", short(machine), by)
        return MachineDecided(machine=machine.hex())


def _unpack_admissions(texts: list[str]) -> list[Admission]:
    try:
        return [unpack(Admission, bytes.fromhex(text)) for text in texts[:PAGE]]
    except ValueError:
        raise Malformed("the response holds no admissions") from None
