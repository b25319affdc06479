"""The trust log: who may issue certificates, who is an admin, and which keys are revoked.

The log only grows. Each entry contains the hash of the previous one and is signed by a key that the
log already trusts. The first entry (genesis) is signed by the root, whose hash is the cluster's id.

=====================  ===============  ============================================================
action                 signed by        effect
=====================  ===============  ============================================================
Genesis                root             the first issuer, the first admin, the jurisdictions
AddIssuer              root             one more issuer may admit sites and renew certificates
RemoveIssuer           root             all certificates it signed are revoked, for ever
AddAdmin, RemoveAdmin  root             who may sign catalog documents and revocations
SetJurisdictions       root             the jurisdictions issuers may use; empty = any
SetGroup               root             a name for several jurisdictions, for use in labels
RevokeSite             root or admin    the site's key is refused, for ever
MendFork               root             resolves a fork: the branch before it is the log
=====================  ===============  ============================================================

Two different entries at one height are a fork. Both are kept and passed on, so that all sites reach
the same conclusion (``trust_log_tree``). The log is then frozen: only a ``MendFork`` by the root is
accepted from an operator. Revocations of *every* branch stay in force, because a key revoked by
anybody who was trusted must not come back. Only entries that a removed admin signed on a branch
without its removal are ignored, so that it can neither freeze the log nor revoke.

The idea is that of a key authority log (Tailscale's tailnet lock), reduced to one root.
"""

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import MappingProxyType

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import AtollError, Corruption, Refused, RemoteFault, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import short
from agent.logic.identity.certificates import read_root
from agent.logic.identity.trust_log_entries import (
    Action,
    Genesis,
    MendFork,
    RemoveAdmin,
    RevokeSite,
    TrustEntry,
    hash_of,
    is_signed,
    read_entry,
    revocation_of,
)
from agent.logic.identity.trust_log_state import Issuer, State, applied
from agent.logic.identity.trust_log_tree import Fork, LogNode, Tree, by_height
from agent.wire.limits import TRUST_ENTRIES_MAX
from agent.wire.residency_matching import Group
from agent.wire.trust_heads import TrustHeads

TIPS_LISTED_MAX = 4
"""Up to this many branches are listed by their last entries; with more, all entries are listed."""
MARK_EVERY = 16
"""Every 16th entry of each branch is listed too. So at most 15 known entries for each of 5 branches
are sent again; that is less than a page, so every page brings new ones."""
DIGEST_BYTES = 8
ASIDE_MAX = 512
"""Entries of removed admins kept in memory, in case the root has built on them."""
_SUM_LIMIT = 2**256


class _Voided(Refused):
    """Signed by a removed admin, on a branch without its removal."""


class _Row(Struct):
    """A decoded row of table ``trust``."""

    number: int
    entry: TrustEntry
    action: Action
    data: bytes


class _Conclusion(Struct):
    """What follows from all entries; computed again after each change."""

    trunk: tuple[LogNode, ...]
    fork: Fork | None
    state: State
    revoked: frozenset[bytes]
    reasons: Mapping[bytes, str]
    digest8: bytes


class TrustLog:
    """One site's copy of the trust log."""

    def __init__(self, cluster: bytes) -> None:
        """Start an empty log that only accepts the genesis of ``cluster``."""
        self._cluster = cluster
        self._tree = Tree()
        self._rows: set[int] = set()
        self._stored: set[bytes] = set()
        self._orphans: list[_Row] = []  # rows whose previous entries are lost
        self._garbage: list[int] = []
        self._aside: dict[bytes, tuple[bytes, bytes]] = {}  # hash -> hash before it, packed entry
        self._held: frozenset[bytes] = frozenset()  # what the orphans revoke
        self._cached: _Conclusion | None = None
        self.trouble = ""
        """Why entries may be missing here; empty if none can be. Cleared by ``confirm`` once a
        member has shown that it has no more entries."""

    @classmethod
    def restore(cls, cluster: bytes, rows: Iterable[tuple[int, bytes]]) -> "TrustLog":
        """Load the log from the rows (number, entry) of table ``trust``, in any order.

        Raises:
            Corruption: a row is damaged or missing.
        """
        log = cls.salvaged(cluster, rows)
        if log.trouble:
            raise Corruption("the trust log is damaged", why=log.trouble)
        return log

    @classmethod
    def salvaged(cls, cluster: bytes, rows: Iterable[tuple[int, bytes]], founding: Iterable[bytes] = ()) -> "TrustLog":
        """As ``restore``, but keep everything that is still valid in a damaged table.

        A revocation whose previous entries are lost stays in force; after ``confirm`` only if the
        root or a known admin signed it. What only a lost row revoked is unknown until a member
        sends that entry again. ``trouble`` says what is missing.

        Args:
            cluster: the cluster's id.
            rows: of table ``trust``.
            founding: the entries saved in the identity folder when the site founded or joined the
                cluster.
        """
        log, wrong = cls(cluster), []
        readable: list[_Row] = []
        for number, data in rows:
            try:
                readable.append(_Row(number, *read_entry(data), data))
            except AtollError as error:
                wrong.append(f"row {number}: {error}")
                log._garbage.append(number)
        for data in founding:
            with suppress(AtollError):  # a damaged one
                log._admit(data)
        for row in sorted(readable, key=lambda stored: (stored.entry.content.height, stored.number)):
            try:
                log._add(row.data, is_stored=True)
            except (RemoteFault, UsageError) as error:
                wrong.append(f"entry {row.entry.content.height}: {error}")
                log._orphans.append(row)
            log._rows.add(row.number)
            log._stored.add(hash_of(row.entry.content))
        log._hold_orphans()
        if wrong:
            more = f" and {len(wrong) - 1} more" if len(wrong) > 1 else ""
            log.trouble = wrong[0] + more
        return log

    # --- content ---------------------------------------------------------------------------------
    @property
    def cluster(self) -> bytes:
        """The cluster's id."""
        return self._cluster

    @property
    def height(self) -> int:
        """Number of entries; 0 before the genesis."""
        return len(self._conclusion.trunk)

    @property
    def head(self) -> bytes:
        """Hash of the last entry; the cluster id before the genesis."""
        return self._conclusion.trunk[-1].digest if self._conclusion.trunk else self._cluster

    @property
    def root(self) -> bytes:
        """The root certificate (DER); empty before the genesis."""
        return self._conclusion.state.root

    @property
    def fork(self) -> Fork | None:
        """The fork that froze the log, or None."""
        return self._conclusion.fork

    @property
    def jurisdictions(self) -> tuple[str, ...]:
        """The jurisdictions that issuers may use; empty = any."""
        return self._conclusion.state.jurisdictions

    @property
    def groups(self) -> tuple[Group, ...]:
        """Groups of jurisdictions; empty while the log is forked or may be incomplete."""
        return () if self.trouble or self.fork is not None else self._conclusion.state.groups

    @property
    def digest8(self) -> bytes:
        """Eight bytes that differ whenever two logs of one cluster do.

        All zero while there is only the genesis, so that records are the same as those of versions
        that do not sync the log.
        """
        return self._conclusion.digest8

    def issuers(self) -> Mapping[bytes, bytes]:
        """Certificates (DER) by id, of the issuers that may admit and renew."""
        return MappingProxyType({key: holder.certificate for key, holder in self.holders().items()})

    def holders(self) -> Mapping[bytes, Issuer]:
        """As ``issuers``, with the sites that keep the keys."""
        now = self._conclusion
        found = {key: issuer for key, issuer in now.state.issuers.items() if key not in now.revoked}
        return MappingProxyType(found)

    def removed_admins(self) -> frozenset[bytes]:
        """Ids of the keys that the root has removed."""
        return self._tree.removed_admins()

    def admins(self) -> Mapping[bytes, Ed25519PublicKey]:
        """Public keys by id, of those who may sign documents and revocations."""
        removed = self._tree.removed_admins()
        admins = self._conclusion.state.admins
        if not removed:
            return admins
        return MappingProxyType({key: admin for key, admin in admins.items() if key not in removed})

    def signers(self) -> Mapping[bytes, Ed25519PublicKey]:
        """As ``admins``, plus the root.

        The root takes over the documents of a removed admin if no other admin's key is at hand.
        """
        root = self._conclusion.state.root_key
        return self.admins() if root is None else {**self.admins(), self._cluster: root}

    def admin_names(self) -> Mapping[bytes, str]:
        """Names by id, of the present and former admins who have one."""
        return self._conclusion.state.admin_names

    def every_admin(self) -> Mapping[bytes, Ed25519PublicKey]:
        """As ``admins``, plus all former admins."""
        return MappingProxyType(self._tree.every_admin)

    def taken_over_admins(self) -> frozenset[bytes]:
        """Ids of the removed admins whose documents were signed again."""
        return self._tree.taken_over

    def lapsed_revocations(self) -> list[RevokeSite]:
        """Revocations that this site once accepted, and that became void when their admin was removed.

        The removal did not know of these revocations.
        """
        actions = (node.action for node in self._tree.void())
        return [action for action in actions if isinstance(action, RevokeSite) and action.site not in self.revoked()]

    def revoked(self) -> frozenset[bytes]:
        """Ids (SHA-256 of SPKI) of revoked sites and removed issuers."""
        return self._conclusion.revoked

    def has_revoked(self, names: tuple[str, ...]) -> bool:
        """Whether a site with one of these names has been revoked."""
        return not self.revoked_names().isdisjoint(names)

    def revoked_names(self) -> set[str]:
        """Return the names that revoked sites had. A later site may have one of them again."""
        actions = (node.action for node in self._tree.valid())
        return {action.name for action in actions if isinstance(action, RevokeSite) and action.name}

    def site_revocations(self) -> list[tuple[RevokeSite, float]]:
        """Return each revocation of a site with its Unix time, by its author's clock."""
        nodes = ((node.action, node.data) for node in self._tree.valid())
        return [
            (action, read_entry(data)[0].content.at_ms / 1000)
            for action, data in nodes
            if isinstance(action, RevokeSite) and action.site in self.revoked()
        ]

    def reasons(self) -> Mapping[bytes, str]:
        """The revoked ids with the reason given for each; may be empty text."""
        return self._conclusion.reasons

    def entries(self) -> tuple[bytes, ...]:
        """All packed entries of every branch, in an order in which to append them."""
        return tuple(node.data for node in self._tree.to_share())

    def trunk_entries(self) -> tuple[tuple[TrustEntry, Action], ...]:
        """The entries of the log without other branches, oldest first."""
        return tuple(read_entry(node.data) for node in self._conclusion.trunk)

    # --- adding entries --------------------------------------------------------------------------
    def append(self, data: bytes) -> tuple[Write, ...]:
        """Add one packed entry; returns the rows to store, none if it is known.

        An entry that contradicts another is no error: both are kept, see ``fork``.

        Raises:
            Malformed: not an entry, or with invalid content.
            Refused: not signed by an allowed key, its previous entry is missing here, or the log is
                full.
        """
        return tuple(self._row(node) for node in self._admit(data))

    def learn(self, entries: Iterable[bytes]) -> tuple[Write, ...]:
        """As ``append``, for another site's whole log, in the order of ``entries``.

        Raises:
            Malformed, Refused: an entry is invalid; those before it are added.
        """
        writes: list[Write] = []
        for data in entries:
            try:
                writes += self.append(data)
            except _Voided:
                continue  # if a removal follows that builds on it, it is added then
        return tuple(writes)

    def _admit(self, data: bytes) -> list[LogNode]:
        entry, action = read_entry(data)
        digest, previous = hash_of(entry.content), entry.content.previous
        if previous in self._aside and previous not in self._tree.nodes:
            self._put_aside(digest, previous, data)
            if isinstance(action, RemoveAdmin):
                return self._add_path_to_removal(entry, digest)
            raise _Voided("this entry builds on one of a removed admin")
        try:
            node = self._add(data)
        except _Voided:
            self._put_aside(digest, previous, data)
            raise
        if node is None:
            return []
        return [node, *self._retry_aside()] if isinstance(action, RemoveAdmin) else [node]

    # Entries of a removed admin are not stored, because its key could fill every disk. But if the
    # root has built on them, all sites must have them; until then they wait in memory.
    def _put_aside(self, digest: bytes, previous: bytes, data: bytes) -> None:
        if len(self._aside) >= ASIDE_MAX:
            self._aside.clear()
        self._aside[digest] = (previous, data)

    def _add_path_to_removal(self, removal: TrustEntry, digest: bytes) -> list[LogNode]:
        """Add the waiting entries that lead to a removal signed by the root."""
        key = self._conclusion.state.root_key
        if key is None or removal.content.author != self._cluster or not is_signed(removal, key):
            raise Refused("the removal of an admin is not signed by the root")
        path: list[bytes] = []
        while digest in self._aside:
            digest, data = self._aside.pop(digest)
            path.append(data)
        taken: list[LogNode] = []
        for data in reversed(path):
            try:
                node = self._add(data, is_stored=True)
            except AtollError:
                break  # an invalid entry; keep those before it
            if node is not None:
                taken.append(node)
        return taken + self._retry_aside()

    def _retry_aside(self) -> list[LogNode]:
        """Add waiting entries that have become valid."""
        taken: list[LogNode] = []
        was_added = True
        while was_added:
            was_added = False
            for digest, (previous, data) in list(self._aside.items()):
                if previous not in self._tree.nodes:
                    continue
                try:
                    node = self._add(data)
                except AtollError:
                    continue
                del self._aside[digest]
                was_added = True
                if node is not None:
                    taken.append(node)
        return taken

    def unwritten(self) -> tuple[Write, ...]:
        """Rows to store for entries from the identity folder that have none yet."""
        nodes = sorted(self._tree.nodes.values(), key=by_height)
        return tuple(self._row(node) for node in nodes if node.digest not in self._stored)

    def submit(self, data: bytes) -> tuple[Write, ...]:
        """As ``append``, for an operator's new entry, which must be the next one of the log.

        Raises:
            Refused: also if the log is frozen, or has grown since the entry was signed.
        """
        entry, action = read_entry(data)
        content = entry.content
        if isinstance(action, MendFork) or hash_of(content) in self._tree.nodes:
            return self.append(data)
        if self.fork is not None:
            raise Refused(
                "the trust log is frozen",
                why=f"two entries of height {self.fork.height} exist",
                mend="choose one of them with the root key: atoll trust mend",
            )
        if content.previous != self.head or content.height != self.height + 1:
            raise Refused(
                "the trust log has changed since this entry was signed",
                why=f"it is for height {content.height}, the log has {self.height} entries",
                mend="sign it again",
            )
        return self.append(data)

    def confirm(self) -> tuple[Write, ...]:
        """A member has no more entries than this site, so none is missing: clear the doubt, delete useless rows."""
        self.trouble = ""
        lost = [orphan for orphan in self._orphans if not self._is_trusted(orphan)]
        self._orphans = [orphan for orphan in self._orphans if orphan not in lost]
        self._hold_orphans()
        self._rows.difference_update(row.number for row in lost)
        gone = [*self._garbage, *(row.number for row in lost)]
        self._garbage = []
        return tuple(Delete("trust", (number,)) for number in gone if number not in self._rows)

    def _add(self, data: bytes, *, is_stored: bool = False) -> LogNode | None:
        """Verify and add an entry; None if it is known. ``is_stored``: keep it even if its admin was removed."""
        entry, action = read_entry(data)
        digest = hash_of(entry.content)
        if digest in self._tree.nodes:
            return None
        node = self._verified_node(entry, action, data, digest)
        is_removal = node.is_by_root and isinstance(action, RemoveAdmin)
        if self._tree.is_void(node.author, node.parent) and not is_stored and not is_removal:
            raise _Voided(
                f"{type(action).__name__} by {short(node.author)} is not allowed", why="the root has removed this admin"
            )
        self._tree.add(node)
        self._cached = None
        if self._orphans:
            self._adopt(digest)
        return node

    def _verified_node(self, entry: TrustEntry, action: Action, data: bytes, digest: bytes) -> LogNode:
        content = entry.content
        if isinstance(action, Genesis):
            state, parent, is_by_root = State(), None, True
            allowed: Ed25519PublicKey | None = self._root_of(content.previous, action)
        else:
            parent = self._tree.nodes.get(content.previous)
            if parent is None:
                raise Refused(
                    f"trust log entry {content.height} does not fit",
                    why=f"the last one known here is {self.height}",
                    mend="fetch the entries between",
                )
            state = parent.after
            is_by_root = content.author == self._cluster
            may = state.admins.get(content.author) if isinstance(action, RevokeSite) else None
            allowed = state.root_key if is_by_root else may
        if allowed is None:
            raise Refused(
                f"{type(action).__name__} by {short(content.author)} is not allowed",
                why="only the root may sign it; an admin may sign revocations only",
            )
        if not is_signed(entry, allowed):
            raise Refused(f"trust log entry {content.height} is not signed by its author")
        if content.height != (1 if parent is None else parent.height + 1):
            raise Refused(f"trust log entry {content.height} does not follow the one it names")
        if len(self._tree.nodes) >= TRUST_ENTRIES_MAX:
            raise Refused("the trust log is full", why=f"it holds {TRUST_ENTRIES_MAX}", mend="found a new cluster")
        after = applied(state, action)
        return LogNode(data, digest, content.height, content.author, is_by_root, action, parent, after)

    def _root_of(self, previous: bytes, action: Genesis) -> Ed25519PublicKey:
        cluster, key = read_root(action.root)
        if not cluster == self._cluster == previous:
            raise Refused("this is the genesis of another cluster's trust log")
        return key

    def _row(self, node: LogNode) -> Put:
        """The first entry of a height has its number; contradicting ones get negative numbers."""
        number = node.height if node.height not in self._rows else min((*self._rows, 0)) - 1
        self._rows.add(number)
        self._stored.add(node.digest)
        return Put("trust", {"height": number, "entry": node.data})

    # --- rows of a damaged table -----------------------------------------------------------------
    def _adopt(self, parent: bytes) -> None:
        """Add orphans whose previous entry is ``parent``; their rows are on disk already."""
        for orphan in list(self._orphans):
            if orphan.entry.content.previous == parent and orphan in self._orphans:
                self._orphans.remove(orphan)
                try:
                    self._add(orphan.data, is_stored=True)
                except AtollError:
                    self._garbage.append(orphan.number)
        self._hold_orphans()

    def _hold_orphans(self) -> None:
        """Keep revocations of orphans in force: this site had verified them once."""
        held = (revocation_of(orphan.action) for orphan in self._orphans if self._is_trusted(orphan) is not False)
        self._held, self._cached = frozenset().union(*held), None

    def _is_trusted(self, orphan: _Row) -> bool | None:
        """Whether the root or a known admin signed it; None if its author is unknown."""
        author = orphan.entry.content.author
        for node in self._tree.nodes.values():
            state = node.after
            key = state.root_key if author == self._cluster else state.admins.get(author)
            if key is not None:
                return is_signed(orphan.entry, key)
        return None

    # --- comparing -------------------------------------------------------------------------------
    def heads(self) -> TrustHeads:
        """A summary of the known entries, for ``lacking`` at another site."""
        nodes = self._tree.to_share()
        parents = {node.parent.digest for node in nodes if node.parent is not None}
        tips = [node for node in nodes if node.digest not in parents]
        if len(tips) <= TIPS_LISTED_MAX:
            nodes = [*tips, *(node for node in nodes if node.height % MARK_EVERY == 0)]
        known = {node.digest for node in nodes}
        is_full = len(self._tree.nodes) >= TRUST_ENTRIES_MAX
        return TrustHeads(self.height, self.head, tuple(sorted(known)), is_full)

    def lacking(self, theirs: TrustHeads, most: int, bytes_max: int) -> tuple[tuple[bytes, ...], bool]:
        """Entries that the owner of ``theirs`` lacks, in an order in which to append them, and whether that is all."""
        if theirs.is_full:
            return (), True
        known = self._tree.ancestors((theirs.head, *theirs.known))
        found: list[bytes] = []
        room = bytes_max
        for node in self._tree.to_share():
            if node.digest in known:
                continue
            room -= len(node.data)
            if len(found) >= most or room < 0:
                return tuple(found), False
            found.append(node.data)
        return tuple(found), True

    def covers(self, theirs: TrustHeads) -> bool:
        """Whether this site has all entries of the owner of ``theirs``."""
        return all(digest in self._tree.nodes for digest in (*theirs.known, theirs.head))

    # --- the conclusion --------------------------------------------------------------------------
    @property
    def _conclusion(self) -> _Conclusion:
        if self._cached is None:
            self._cached = self._conclude()
        return self._cached

    def _conclude(self) -> _Conclusion:
        trunk, fork = self._tree.log()
        reasons = dict.fromkeys(self._held, "")
        for node in sorted(self._tree.valid(), key=by_height):
            reason = node.action.reason if isinstance(node.action, RevokeSite) else ""
            for key in revocation_of(node.action):
                reasons[key] = reasons.get(key) or reason
        first = trunk[0] if trunk else None
        total = sum(int.from_bytes(log_node.digest) for log_node in self._tree.to_share() if log_node is not first)
        # The sum of the hashes (Bellare and Micciancio 1997, AdHash), as of the catalog.
        packed = (total % _SUM_LIMIT).to_bytes(32, "big")
        digest8 = hashlib.sha256(packed).digest()[:DIGEST_BYTES] if total else bytes(DIGEST_BYTES)
        state = trunk[-1].after if trunk else State()
        return _Conclusion(trunk, fork, state, frozenset(reasons), MappingProxyType(reasons), digest8)

    def revoked_by(self, digest: bytes) -> frozenset[bytes]:
        """What the entries from the genesis up to this one revoke."""
        return frozenset().union(*(revocation_of(node.action) for node in self._tree.path(digest)))
