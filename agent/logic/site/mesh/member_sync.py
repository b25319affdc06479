"""The members' half of a state sync: which records, passports and accusations the other site lacks.

Two sites compare the roots of their hash trees, then its parts, then the heads in the parts that differ. A
passport is sent only to a site that lacks it. Older sites list all members in each request, and get a passport
with each statement.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership.member_addresses import has_digests
from agent.logic.membership.settings import SMALL_SITES
from agent.logic.membership.swim import Swim
from agent.logic.site.mesh.member_tree import Head, MemberTree, mask_of, pack_heads, parts_in, unpack_heads
from agent.wire.membership_records import CertificateChain, Signed
from agent.wire.mesh_calls import PARTS, Introduction, MemberHead, SyncReply, SyncRequest

MEMBERS_PER_MESSAGE_MAX = 128
"""Verifying this many passports and records takes about 50 ms.

The rest follows in the next message, and gossip is handled in between.
"""
PASSPORT_COST = 3
"""A record with its passport takes as long to verify as this many statements without a passport."""
HEADS_PER_REQUEST = 512
"""Heads in one request, about 11 kB. If all records have changed, about half of them are news for each site."""
LISTED_MAX = 128
"""Up to this many members are listed for a site that may run an older release: 6 kB."""
NO_PASSPORT = CertificateChain(())


@dataclass(slots=True)
class MemberAnswer:
    """The members' fields of a ``SyncReply`` or a ``Push``."""

    members: list[Introduction] = field(default_factory=list)
    is_all: bool = True
    wanted: tuple[SiteId, ...] = ()
    wanted_heads: bytes = b""
    parts: bytes = b""


@dataclass(slots=True)
class _Comparison:
    parts: list[int]
    """Parts that differ and are still to be compared."""
    asked: int = 0
    """How many of them the last request covers."""


def _issued_at(identity: Identity | None) -> int:
    return 0 if identity is None else min(max(0, int(identity.not_before.timestamp())), 2**32 - 1)


def _is_ahead(head: MemberHead, other: MemberHead | None) -> bool:
    """Whether ``head`` stands for a newer record or passport than ``other``."""
    if other is None or head.sequence > other.sequence:
        return True
    return 0 < other.issued_at < head.issued_at


def _has_record_for(head: Head, other: Head) -> bool:
    return head.sequence > other.sequence or head.issued_at > other.issued_at


def _has_evidence_for(head: Head, other: Head) -> bool:
    return head.is_condemned and not other.is_condemned and head.sequence >= other.sequence


class MemberSync:
    """Fills and reads the members' fields of sync messages."""

    def __init__(self, passport: CertificateChain, identities: KnownIdentities, swim: Swim, trust: TrustLog) -> None:
        """``passport`` is this site's."""
        self._me, self._passport, self._issued_at = swim.record.site, passport, 0
        self._identities, self._swim, self._trust = identities, swim, trust
        self._tree = MemberTree(self._head)
        self._comparisons: dict[SiteId, _Comparison] = {}

    def recertified(self, passport: CertificateChain, identity: Identity) -> None:
        """Use this site's renewed passport from now on."""
        self._passport, self._issued_at = passport, _issued_at(identity)

    def renewed(self, sites: Iterable[SiteId]) -> None:
        """These members have a newer passport."""
        self._tree.update(sites)

    def root(self) -> bytes:
        """The digest of all records, passports and evidence here."""
        return self._current().root()

    def has_tree(self, site: SiteId | None) -> bool:
        """Whether ``site`` is known to compare hash trees."""
        member = None if site is None else self._swim.members().get(site)
        return member is not None and has_digests(member.record)

    def introduction(self, site: SiteId, *, has_passport: bool = True) -> Introduction | None:
        """A member's record, with or without its passport."""
        if site == self._me:
            return self.me(has_passport=has_passport)
        member, passport = self._swim.members().get(site), self._identities.passport(site)
        if member is None or passport is None:
            return None
        return Introduction(passport if has_passport else NO_PASSPORT, member.signed)

    def me(self, *, has_passport: bool) -> Introduction:
        """This site's record, with or without its passport."""
        return Introduction(self._passport if has_passport else NO_PASSPORT, self._swim.signed)

    # --- the caller ------------------------------------------------------------------------------
    def describe(self, base: SyncRequest, to: SiteId | None, *, is_next_page: bool) -> SyncRequest:
        """Add what this site knows of the members, in the shortest form that ``to`` understands."""
        members = self._swim.members()
        if to is None or not self.has_tree(to):
            if to in members or len(members) < LISTED_MAX:
                return replace(base, members=self._listed())
            # A site that does not understand this sees no members and replies with one page.
            return replace(base, members_digest=self.root())
        if not is_next_page:
            self._comparisons.pop(to, None)
        tree, comparison = self._current(), self._comparisons.get(to)
        if comparison is None and len(members) >= SMALL_SITES:
            return replace(base, members_digest=tree.root())
        comparison = comparison or _Comparison(list(range(PARTS)))
        heads: list[Head] = []
        comparison.asked = 0
        while comparison.asked < len(comparison.parts) and len(heads) < HEADS_PER_REQUEST:
            heads += tree.heads(comparison.parts[comparison.asked]).values()
            comparison.asked += 1
        mask = mask_of(comparison.parts[: comparison.asked])
        return replace(base, member_parts=mask, member_heads=pack_heads(heads))

    def note_reply(self, site: SiteId, reply: SyncReply, *, is_complete: bool) -> bool:
        """Return whether parts remain to be compared; ``is_complete``: both sites have sent all for the last ones."""
        comparison = self._comparisons.pop(site, None)
        if reply.member_parts:
            comparison = _Comparison(self._current().differing(reply.member_parts))
        elif comparison is not None and is_complete:
            comparison = _Comparison(comparison.parts[comparison.asked :])
        if comparison is None or not comparison.parts or not self.has_tree(site):
            return False
        self._comparisons[site] = comparison
        return True

    def push(self, reply: SyncReply, to: SiteId | None) -> MemberAnswer:
        """What the replying site has said that it lacks."""
        if reply.load_percent is None or reply.wanted_members:
            return self._with_passports(reply.wanted_members, to)
        pairs = []
        for short_id, theirs in unpack_heads(reply.wanted_heads).items():
            is_me = self._me.startswith(short_id)
            site = self._me if is_me else self._identities.resolve(short_id)
            if site is not None and (head := self._head(site)) is not None:
                pairs.append((site, head, theirs))
        answer = self._lacking(pairs, reply.wall_ms / 1000)
        answer.members += self._evidence_against(to)
        return answer

    # --- the called site -------------------------------------------------------------------------
    def answer(self, request: SyncRequest, asker: SiteId | None, wall_s: float) -> MemberAnswer:
        """What the caller lacks, accusations against it included, and what it should push."""
        if request.skips_members:
            answer = MemberAnswer()
        elif request.member_parts:
            answer = self._compare(request, wall_s)
        elif not request.members_digest:
            return self._compare_listed(request.members, asker)
        elif request.members_digest == self.root():
            answer = MemberAnswer()
        else:  # with this site's record, because gossip needs it after a restart
            me = self.me(has_passport=bool(request.me.passport.chain))
            answer = MemberAnswer([me], is_all=False, parts=self._tree.digests())
        answer.members += self._evidence_against(asker)
        return answer

    def _compare(self, request: SyncRequest, wall_s: float) -> MemberAnswer:
        tree, theirs = self._current(), unpack_heads(request.member_heads)
        pairs = (
            (site, head, theirs.get(head.short_id) or Head(head.short_id))
            for part in sorted(parts_in(request.member_parts), key=lambda part: part != self._me[0])
            for site, head in tree.heads(part).items()
        )
        answer = self._lacking(pairs, wall_s)
        wanted = []
        for short_id, head in theirs.items():
            site = self._identities.resolve(short_id)
            mine = (site and self._head(site)) or Head(short_id)
            is_behind = _has_record_for(head, mine) or _has_evidence_for(head, mine)
            is_refused = site is not None and self._is_refused(site, head)
            if is_behind and not (is_refused or self._me.startswith(short_id)):
                wanted.append(mine)
        answer.wanted_heads = pack_heads(wanted)
        return answer

    def _is_refused(self, site: SiteId, theirs: Head) -> bool:
        """Whether this site refuses the member's passport, and the other site has no later passport.

        A later passport may come from an issuer that was not removed.
        """
        is_later = theirs.issued_at > _issued_at(self._identities.known(site))
        return self._identities.get(site) is None and not is_later

    # --- both ------------------------------------------------------------------------------------
    def _head(self, site: SiteId) -> Head | None:
        if site == self._me:
            return Head(site[:SHORT_ID_BYTES], self._swim.record.sequence, self._issued_at)
        member = self._swim.members().get(site)
        if member is None:
            return None
        return Head(
            site[:SHORT_ID_BYTES],
            member.record.sequence,
            _issued_at(self._identities.known(site)),
            member.state != "alive" and self._swim.is_condemned(site),
        )

    def _current(self) -> MemberTree:
        self._tree.update((self._me, *self._swim.take_touched()))
        return self._tree

    def _lacking(self, pairs: Iterable[tuple[SiteId, Head, Head]], wall_s: float) -> MemberAnswer:
        """Return one page of what the other site lacks. Each pair has a member, its head here, and its head there."""
        answer, condemned = MemberAnswer(), []
        room = PASSPORT_COST * MEMBERS_PER_MESSAGE_MAX
        for site, mine, theirs in pairs:
            if _has_evidence_for(mine, theirs):
                condemned.append(site)
            has_passport = mine.issued_at > theirs.issued_at
            if not _has_record_for(mine, theirs) or (has_passport and self._has_expired(site, wall_s)):
                continue
            if room <= 0:
                answer.is_all = False
                break
            if (introduction := self.introduction(site, has_passport=has_passport)) is not None:
                answer.members.append(introduction)
                room -= PASSPORT_COST if has_passport else 1
        # Evidence only fills the page: it counts only once its accusers are known, who may be on a later one.
        for site in () if self._swim.is_evidence_doubtful else condemned:
            if room <= 0:
                break
            evidence = self._swim.evidence_against(site)
            answer.members += [Introduction(NO_PASSPORT, signed) for _, signed in evidence]
            room -= len(evidence)
        return answer

    def _has_expired(self, site: SiteId, wall_s: float) -> bool:
        """Whether a member's passport has expired.

        Such passports would be refused, and many of them would fill every page.
        """
        # The identities may hold a former passport of this site, which renewals do not replace.
        identity = None if site == self._me else self._identities.known(site)
        return identity is not None and identity.not_after.timestamp() < wall_s

    def _evidence_against(self, site: SiteId | None) -> list[Introduction]:
        """Return the accusations against a site. A site that only TCP reaches could not otherwise learn of them."""
        return [] if site is None else self._signed_by(self._swim.evidence_against(site))

    def _signed_by(self, statements: Iterable[tuple[SiteId, Signed]]) -> list[Introduction]:
        found = []
        for speaker, signed in statements:
            passport = self._passport if speaker == self._me else self._identities.passport(speaker)
            if passport is not None:
                found.append(Introduction(passport, signed))
        return found

    # --- with sites that may be older --------------------------------------------------------------
    def _listed(self) -> tuple[MemberHead, ...]:
        """The sequence and passport date of every known member."""
        heads = []
        for head in self._swim.heads():
            identity = self._identities.get(head.site)
            issued_at = self._issued_at if head.site == self._me else _issued_at(identity)
            heads.append(MemberHead(head.site, head.sequence, issued_at))
        return tuple(heads)

    def _compare_listed(self, listed: Sequence[MemberHead], asker: SiteId | None) -> MemberAnswer:
        theirs = {head.site: head for head in listed}
        mine = {head.site: head for head in self._listed()}
        newer = [site for site, head in mine.items() if _is_ahead(head, theirs.get(site))]
        newer.sort(key=lambda site: (site != self._me, site))
        answer = self._with_passports(newer, asker)
        refused = self._trust.revoked() | self._identities.retired()
        answer.wanted = tuple(
            site for site, head in sorted(theirs.items()) if _is_ahead(head, mine.get(site)) and site not in refused
        )
        return answer

    def _with_passports(self, sites: Sequence[SiteId], to: SiteId | None) -> MemberAnswer:
        """One page of ``sites``, and the accusations that ``to`` should know."""
        answer = MemberAnswer()
        for site in sites:
            if len(answer.members) >= MEMBERS_PER_MESSAGE_MAX:
                answer.is_all = False
                break
            if (introduction := self.introduction(site)) is not None:
                answer.members.append(introduction)
        if to is not None:
            answer.members += self._signed_by(self._swim.evidence_for(to))
        return answer
