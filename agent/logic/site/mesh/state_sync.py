"""State sync (anti-entropy): two sites exchange what each lacks, in a few calls.

The first request has digests only. If they differ, the next lists what the caller has in the parts
that differ (for members, see ``member_sync``). The reply brings what it lacks and lists what the other side
lacks, and a ``Push`` delivers that. All passports, records and documents are verified before they
change anything, so a dishonest member can only waste time. Trust log entries are applied first,
because they decide whose passports and documents are valid.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from agent.foundation.database_write_requests import Delete, Write
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId, short
from agent.logic.catalog.catalog import Catalog, Difference, row_of
from agent.logic.catalog.document_lifetime import is_forgotten
from agent.logic.catalog.history import DocumentHistory
from agent.logic.catalog.hybrid_clock import HybridClock
from agent.logic.catalog.immutable_versions import displaced
from agent.logic.identity.certificates import Identity
from agent.logic.identity.document_signing import check_document
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.publishers import holders_in
from agent.logic.identity.reviews import ReviewKeys, check_review
from agent.logic.identity.submitters import key_of_submitter
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership.events import CATALOG_DIFFERS, PERIODIC, VIEWS_DIFFER
from agent.logic.membership.swim import Swim
from agent.logic.site.mesh.member_sync import MemberSync
from agent.logic.site.mesh.removed_keys import RemovedKeys
from agent.logic.site.site_events_and_effects import LogMessage, Persist, SiteEffect
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Body, Document, Job, Key, ModelVersion, Review, Reviewer, Submitter
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.documents.publisher import KeyClaim
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.limits import HEADS_MAX
from agent.wire.membership_records import CertificateChain
from agent.wire.mesh_calls import PRINT_BYTES, Introduction, Push, SyncReply, SyncRequest
from agent.wire.trust_heads import TrustHeads

DOCUMENTS_PER_MESSAGE_MAX = 128
LISTED_MAX = 1000
"""Up to this size a request lists all documents: 8 kB, and no second call."""
TRUST_PER_MESSAGE_MAX = 128
TRUST_BYTES_MAX = 512 << 10
"""An entry usually has 250 bytes, and members and documents share the message."""
FORGOTTEN = "it expired long ago"
"""Why a document from a site that still holds it is refused."""
WARNED_MAX = 256
"""Most warnings remembered of versions that were published twice with different content; each is a human mistake."""
TRUST_DOUBTED = "trust_doubted"
"""The ``meta`` row that says why this site's trust log may be incomplete."""


def digest8(catalog: Catalog, trust: TrustLog) -> bytes:
    """Digest of catalog and trust log together; if a member's differs, a sync is needed."""
    pairs = zip(catalog.digest8, trust.digest8, strict=True)
    return bytes(byte ^ other for byte, other in pairs)


def _refusal(identity: Identity | None, site: SiteId, trust: TrustLog) -> str:
    name = short(site) if identity is None else f"{identity.claims.name} ({short(site)})"
    issuer = b"" if identity is None else identity.issuer
    if site not in trust.revoked() and issuer in trust.revoked():
        return f"{name} is refused: its issuer {short(issuer)} was removed"
    if site not in trust.revoked():
        return f"{name} is retired: a new site joined under its name"
    reason = trust.reasons().get(site, "")
    return f"{name} is revoked{f': {reason}' if reason else ''}"


class StateSync:
    """Builds and applies sync messages."""

    def __init__(
        self,
        me: SiteId,
        passport: CertificateChain,
        identities: KnownIdentities,
        swim: Swim,
        catalog: Catalog,
        clock: HybridClock,
        trust: TrustLog,
        history: DocumentHistory,
    ) -> None:
        """``trust`` says who is revoked and whose documents are valid; ``history`` keeps replaced documents."""
        self._history = history
        self._me, self._identities = me, identities
        self._swim, self._catalog, self._clock, self._trust = swim, catalog, clock, trust
        self.members = MemberSync(passport, identities, swim, trust)
        self.removed_keys = RemovedKeys(catalog, trust)
        self._warned: set[str] = set()
        """Warnings of versions published twice; each sync would repeat them."""
        self._print_readers: set[SiteId] = set()
        """Members that understand document prints."""
        self._part_readers: set[SiteId] = set()
        """Members that can compare a catalog part by part."""
        self._differing: dict[SiteId, bytes] = {}
        """Catalog parts that differ from a member's, while pages are exchanged."""

    def recertified(self, passport: CertificateChain, identity: Identity) -> None:
        """Use this site's renewed passport from now on."""
        self.members.recertified(passport, identity)

    def request(self, to: SiteId | None = None, reason: str = "", *, is_next_page: bool = False) -> SyncRequest:
        """Build a request that says what this site has, in the shortest form that ``to`` understands."""
        has_tree = self.members.has_tree(to)
        is_routine = has_tree and reason in (PERIODIC, VIEWS_DIFFER)
        is_fetch = has_tree and reason == CATALOG_DIFFERS
        knows_us = is_routine or is_fetch or (has_tree and is_next_page)
        base = SyncRequest(
            self.members.me(has_passport=not knows_us),
            (),
            (),
            load_percent=self._swim.vitals.load_percent,
            skips_members=is_fetch,
        )
        if is_routine and not is_next_page and not self._trust.trouble:
            base = replace(base, trust_digest=self._trust.digest8)
        else:
            base = replace(base, trust=self._trust.heads())
        if not is_fetch:
            base = self.members.describe(base, to, is_next_page=is_next_page)
        differing = self._differing.get(to, b"") if to is not None and is_next_page else b""
        count, is_known = len(self._catalog), to in self._print_readers
        if differing:
            return replace(base, prints=self._catalog.prints(differing), parts=differing)
        if has_tree:
            return replace(base, catalog=self._catalog.digest8)
        if not is_known and count <= LISTED_MAX:
            return replace(base, documents=self._catalog.heads())
        if to in self._part_readers and (count > LISTED_MAX or not self._is_behind(to)):
            return replace(base, catalog=self._catalog.digest8)
        if is_known:
            return replace(base, prints=self._catalog.prints()[: PRINT_BYTES * HEADS_MAX])
        # A member that does not understand this sees an empty catalog and replies with one page.
        return replace(base, catalog=self._catalog.digest8)

    def _is_behind(self, site: SiteId | None) -> bool:
        """Whether an older member's record announces another catalog or trust log than this site's."""
        member = None if site is None else self._swim.members().get(site)
        return member is not None and member.record.catalog != digest8(self._catalog, self._trust)

    def note_reply(self, site: SiteId, reply: SyncReply) -> None:
        """Note which message forms a member understands, and where its catalog differs."""
        is_member = site in self._swim.members()
        for readers, knows in ((self._print_readers, reply.knows_prints), (self._part_readers, reply.knows_parts)):
            if knows and is_member:
                readers.add(site)
            else:
                readers.discard(site)
        if reply.parts and is_member:
            self._differing[site] = self._catalog.differing(reply.parts)
        elif not reply.has_more:
            self._differing.pop(site, None)

    def answer(self, request: SyncRequest, asker: SiteId | None = None, wall_s: float = 0.0) -> SyncReply:
        """Reply with what the caller lacks (accusations against it included), and list what it should push."""
        members = self.members.answer(request, asker, wall_s)
        is_all = members.is_all
        parts = b""
        if request.parts or request.prints:
            difference = self._catalog.missing_prints(request.prints, request.parts)
        elif request.catalog:
            is_same = request.catalog == self._catalog.digest8
            changes = () if is_same else self._catalog.since(request.catalog)
            difference = Difference(changes or ())
            if changes is None:
                parts, is_all = self._catalog.parts(), False
        else:
            difference = self._catalog.missing(request.documents)
        readable = self._readable(difference.newer_here, asker)
        documents = readable[:DOCUMENTS_PER_MESSAGE_MAX]
        is_all = is_all and len(documents) == len(readable)
        entries, is_all_trust = self._trust_lacking(request.trust)
        has_same_trust = request.trust_digest == self._trust.digest8 and not self._trust.trouble
        is_all_trust = is_all_trust and (has_same_trust or not request.trust_digest)
        return SyncReply(
            tuple(members.members),
            documents,
            members.wanted,
            difference.wanted,
            has_more=not (is_all and is_all_trust),
            trust=None if has_same_trust else self._trust.heads(),
            trust_entries=entries,
            wall_ms=max(0, int(wall_s * 1000)),
            wanted_prints=difference.wanted_prints,
            knows_prints=True,
            knows_parts=True,
            parts=parts,
            load_percent=self._swim.vitals.load_percent,
            member_parts=members.parts,
            wanted_heads=members.wanted_heads,
        )

    def push(self, reply: SyncReply, to: SiteId | None = None) -> tuple[Push | None, bool]:
        """Return a ``Push`` with what the other side lacks (None: nothing), and whether that is all of it."""
        lacking = self.members.push(reply, to)
        members, is_all = tuple(lacking.members), lacking.is_all
        if reply.wanted_prints:
            count = len(reply.wanted_prints) // PRINT_BYTES
            documents = self._catalog.of_prints(reply.wanted_prints)
        else:
            count = len(reply.wanted_documents)
            documents = self._catalog.of_keys(reply.wanted_documents)
        readable = self._readable(documents, to)
        # What did not fit comes after the last one, so if that is withheld, another page would bring nothing.
        has_found_all = len(documents) == count or documents[-1:] != readable[-1:]
        documents = readable[:DOCUMENTS_PER_MESSAGE_MAX]
        entries, is_all_trust = self._trust_lacking(reply.trust)
        is_all = is_all and has_found_all and len(documents) == len(readable) and is_all_trust
        something = members or documents or entries
        return (Push(members, documents, entries) if something else None), is_all

    def _readable(self, documents: tuple[Document, ...], site: SiteId | None) -> tuple[Document, ...]:
        """Leave out what an older site would refuse, and what it cannot read: it would drop the whole message."""
        member = None if site is None else self._swim.members().get(site)
        catalog = self._catalog

        def is_readable(one: Document) -> bool:
            needs = catalog.needs.get(one.signature)
            if needs is None or (member is not None and supports(member.record, needs)):
                return True
            # Older sites take the reviews of admins.
            is_short_review = BODIES.has_tag(one.body, Review) and one.signature not in catalog.long
            return is_short_review and one.author in self._trust.admins()

        return tuple(filter(is_readable, documents))

    def _trust_lacking(self, theirs: TrustHeads | None) -> tuple[tuple[bytes, ...], bool]:
        if theirs is None:
            return (), True
        return self._trust.lacking(theirs, TRUST_PER_MESSAGE_MAX, TRUST_BYTES_MAX)

    def learn(self, entries: Sequence[bytes]) -> list[Write]:
        """Take trust log entries from a member; returns the rows to store.

        Invalid entries are dropped, and so are those that build on them. At most one page is
        checked, because a false signature costs as much time as a valid one.
        """
        writes: list[Write] = []
        for entry in entries[:TRUST_PER_MESSAGE_MAX]:
            try:
                writes += self._trust.append(entry)
            except AtollError:
                continue
        return writes

    def submit(self, entries: Sequence[bytes]) -> tuple[list[Write], tuple[str, ...]]:
        """Take an operator's entries; returns the rows to store, and why each entry was refused (empty: taken)."""
        writes: list[Write] = []
        reasons: list[str] = []
        for entry in entries:
            try:
                writes += self._trust.submit(entry)
            except AtollError as error:
                reasons.append(str(error))
            else:
                reasons.append("")
        return writes, tuple(reasons)

    def remove_refused(self, writes: Sequence[Write]) -> tuple[tuple[SiteId, ...], list[SiteEffect]]:
        """Remove members that the trust log, changed by ``writes``, no longer admits."""
        gone = [site for site in self._swim.members() if self._identities.get(site) is None]
        forgotten = (Delete("peers", (site,)) for site in gone)
        effects: list[SiteEffect] = [Persist((*writes, *forgotten))]
        for site in gone:
            text = _refusal(self._identities.known(site), site, self._trust)
            effects.append(LogMessage(text, is_warning=True))
        if self._me in self._trust.revoked():
            text = f"this site is {_refusal(None, self._me, self._trust).partition(' is ')[2]}"
            effects.append(LogMessage(text, is_warning=True))
        if (fork := self._trust.fork) is not None:
            text = f"the trust log is forked at height {fork.height} and frozen; see atoll doctor"
            effects.append(LogMessage(text, is_warning=True))
        return tuple(gone), effects

    def clear_doubt(self, theirs: TrustHeads | None) -> list[SiteEffect]:
        """If this site's trust log was in doubt and a member has no more entries, clear the doubt."""
        if theirs is None or not self._trust.trouble or not self._trust.covers(theirs):
            return []
        text = "a member has confirmed this site's trust log: nothing is missing"
        writes = (*self._trust.confirm(), Delete("meta", (TRUST_DOUBTED,)))
        return [Persist(writes), LogMessage(text)]

    def introduction(self, site: SiteId) -> Introduction | None:
        """A member's record and passport."""
        return self.members.introduction(site)

    def admit(self, introductions: tuple[Introduction, ...], wall_s: float) -> list[Introduction]:
        """Drop the statements that come with an invalid passport; one without any needs a known key later."""
        admitted = []
        now = datetime.fromtimestamp(wall_s, UTC)
        for introduction in introductions:
            try:
                if introduction.passport.chain:
                    self._identities.admit(introduction.passport, now)
            except AtollError:
                continue
            admitted.append(introduction)
        return admitted

    def restore(self, documents: tuple[Document, ...]) -> None:
        """Load the documents from the database.

        Their stamps were checked when they arrived. A clock that is behind now (a board without a
        battery, before time synchronisation) must not lose them.
        """
        orphans = self.removed_keys.orphans
        for _, document in self._admins_first(documents):
            try:
                # A withdrawal must outlive its key's place in the catalog, which may come back.
                body = _review_in(document) or self.check(document)
                if self._take(document, orphans.limited(document, body)):
                    orphans.valid_arrived(document, body)
            except AtollError:
                with suppress(AtollError):
                    self.removed_keys.restore(document)
        stamps = (self._catalog.latest, *(document.stamp for document, _ in orphans))
        if (latest := max(filter(None, stamps), default=None)) is not None:
            self._clock.observe(latest, latest.wall_ms)

    def check(self, document: Document) -> Body:
        """The body of a document, if its author may sign it; errors as ``check_document``."""
        if (review := _review_in(document)) is not None:
            self.review_keys().require_known(document.author)
            return review
        return check_document(
            document, self._trust.signers(), self._catalog.of_kind(Submitter), holders_in(self._catalog)
        )

    def _take(self, document: Document, body: Body) -> bool:
        """Merge a checked document; returns whether it is new."""
        # Older sites pass on an admin's dataset unread, but would refuse a publisher's.
        needs = Capability.SPLITS_JOBS if isinstance(body, SharedDataset) else Capability.PUBLISHERS
        return self._catalog.merge(document, body, needs if self.is_publishers(document, body) else Capability.BASE)

    def is_publishers(self, document: Document, body: Body) -> bool:
        """Whether a checked document is valid only because a publisher's key, or its invitation's, has signed it."""
        if document.author in self._trust.signers() or isinstance(body, Review):
            return False
        return not (isinstance(body, Job) and key_of_submitter(document.author, self._catalog.of_kind(Submitter)))

    def review_keys(self) -> ReviewKeys:
        """Who may review code."""
        trust = self._trust
        return ReviewKeys(trust.admins(), trust.removed_admins(), self._catalog.of_kind(Reviewer))

    def _admins_first(self, documents: Sequence[Document]) -> list[tuple[int, Document]]:
        """Documents with their indices; admins' and then claims first, because they say who else may sign."""
        signers, former = self._trust.signers(), self._trust.every_admin()

        def rank(document: Document) -> tuple[bool, bool, bool]:
            is_claim = BODIES.has_tag(document.body, KeyClaim)
            return document.author not in signers, document.author not in former, not is_claim

        return sorted(enumerate(documents), key=lambda numbered: rank(numbered[1]))

    def come_back(self) -> list[Key]:
        """Return documents that were replaced here, and came back when an earlier release dropped their successor."""
        return [
            entry.head.key
            for entry in (self._catalog if self._trust.removed_admins() else ())
            if (replaced := self._history.newest(entry.head.key)) is not None
            and replaced >= entry.document.stamp
            and not isinstance(entry.body, ModelVersion | KeyClaim)  # of these, the first wins
        ]

    def forget(self, wall_s: float) -> list[Write]:
        """Remove documents that expired long ago; returns the rows to change."""
        writes: list[Write] = []
        for key in self._catalog.forget(int(wall_s * 1000)):
            writes.append(Delete("documents", (key.kind, key.name)))
            writes += self._history.forget(key)
        return writes

    def merge(
        self, documents: tuple[Document, ...], wall_s: float, *, is_submitted: bool = False
    ) -> tuple[list[tuple[Document, Body]], list[SiteEffect], list[str]]:
        """Take documents that are newer than the known ones and signed by somebody who may.

        ``is_submitted``: they come from an admin here, and are refused if the catalog is full.

        Returns:
            The documents that changed the catalog, the effects (all changes are stored in one
            commit), and for each given document why it was refused (empty if it was taken or
            known).
        """
        changed: list[tuple[Document, Body]] = []
        writes: list[Write] = []
        errors = [""] * len(documents)
        notes: list[SiteEffect] = []
        for index, document in self._admins_first(documents):
            if self._catalog.may_hold(document):
                continue  # several members may send the same, and checking it costs 0.1 ms
            try:
                body = self.check(document)
                self._clock.observe(document.stamp, int(wall_s * 1000))
                if is_forgotten(document, body, int(wall_s * 1000)):
                    errors[index] = FORGOTTEN
                    continue
                if is_submitted:
                    self._catalog.require_room(body)
                    if isinstance(body, Review):
                        self.review_keys().require_allowed(body, self._catalog.of_kind(Review))
                former = self._catalog.get(key_of(body))
                body = self.removed_keys.orphans.limited(document, body)
                is_new = self._take(document, body)
            except AtollError as error:
                errors[index] = str(error)
                continue
            if is_new:
                changed.append((document, body))
                entry = self._catalog.get(key_of(body))
                assert entry is not None, "merged just now"
                if former is not None:
                    writes.append(self._history.note(former))
                writes += [row_of(entry), *self.removed_keys.orphans.valid_arrived(document, body)]
            text = "" if former is None else displaced(former.body, body, is_new=is_new)
            if text and text not in self._warned and len(self._warned) < WARNED_MAX:
                notes.append(LogMessage(text, is_warning=True))
                self._warned.add(text)
        # One commit for all, because each waits for the disk.
        return changed, [Persist(tuple(writes)), *notes] if writes else notes, errors


def _review_in(document: Document) -> Review | None:
    """The verified body of a review; None for other kinds, which are not decoded before their signature is checked."""
    if not BODIES.has_tag(document.body, Review):
        return None
    return check_review(document, BODIES.unpack(document.body))
