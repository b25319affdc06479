"""All known trust log entries as a tree, and the log that follows from them.

Sites that know the same entries have the same log, whatever the order in which they arrived:
everything here is computed from the set of entries and their ancestors (``trust_log_state``).

- The log goes through the highest ``MendFork``; of two at one height, the one with the smaller hash
  wins.
- After that, two children of one entry of the log are a *fork*. Until the root resolves it, the
  branch with more entries by the root is shown, then the longer one. So a stolen admin key can open
  branches, but cannot undo decisions of the root.
- When the root removes an admin, entries that this admin signed on branches without the removal are
  *void*, together with everything after them. Removals count even on void branches.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.frozen_struct import Struct
from agent.logic.identity.trust_log_entries import Action, AddAdmin, Genesis, MendFork, RemoveAdmin
from agent.logic.identity.trust_log_state import State


@dataclass(frozen=True, slots=True, eq=False)
class LogNode:
    """One entry and its place in the tree."""

    data: bytes
    """As packed by its author."""
    digest: bytes
    height: int
    author: bytes
    is_by_root: bool
    action: Action = field(repr=False)
    parent: "LogNode | None" = field(repr=False)
    after: State = field(repr=False)


class Branch(Struct):
    """One continuation of a forked log."""

    first: bytes
    """Hash of its entry at the height of the fork."""
    tip: bytes
    """Hash of its last entry; a ``MendFork`` that keeps this branch follows it."""
    tip_height: int
    entries: tuple[bytes, ...] = field(repr=False)
    """Packed, from ``first`` to ``tip``."""


class Fork(Struct):
    """Two or more continuations of the log, all signed by trusted keys."""

    height: int
    branches: tuple[Branch, ...]
    """The first one is shown until the fork is resolved."""


class Tree:
    """All known entries; the caller verifies each before adding it."""

    def __init__(self) -> None:
        """Start empty."""
        self.nodes: dict[bytes, LogNode] = {}
        self._children: dict[bytes, list[LogNode]] = {}
        self._void: set[bytes] = set()
        self._removals: dict[bytes, set[bytes]] = {}  # admin -> hashes on the paths to its removal
        self._shared: list[LogNode] | None = None
        self.every_admin: dict[bytes, Ed25519PublicKey] = {}
        """Public keys by id, of all who are or were admins on any branch."""
        self.taken_over: frozenset[bytes] = frozenset()
        """See ``RemoveAdmin.is_taken_over``."""

    def is_void(self, author: bytes, parent: LogNode | None) -> bool:
        """Whether a new entry by ``author`` after ``parent`` would be void."""
        return author in self._removals or (parent is not None and parent.digest in self._void)

    def add(self, node: LogNode) -> None:
        """Add a verified entry whose parent is known."""
        self._shared = None
        self.nodes[node.digest] = node
        if self.is_void(node.author, node.parent):
            self._void.add(node.digest)
        above = b"" if node.parent is None else node.parent.digest
        self._children.setdefault(above, []).append(node)
        if isinstance(node.action, Genesis | AddAdmin):
            self.every_admin.update(node.after.admins)
        if isinstance(node.action, RemoveAdmin):
            if node.action.is_taken_over:
                self.taken_over |= {node.action.admin}
            path = {log_node.digest for log_node in _path(node)}
            self._removals.setdefault(node.action.admin, set()).update(path)
            self._update_void()

    def _update_void(self) -> None:
        """Compute again which entries are void."""
        self._void = set()
        for node in sorted(self.nodes.values(), key=lambda log_node: log_node.height):
            paths = self._removals.get(node.author)
            lacks_removal = paths is not None and node.digest not in paths
            if lacks_removal or (node.parent is not None and node.parent.digest in self._void):
                self._void.add(node.digest)

    def valid(self) -> Iterator[LogNode]:
        """All entries that are not void."""
        return (node for node in self.nodes.values() if node.digest not in self._void)

    def void(self) -> Iterator[LogNode]:
        """All entries that are void."""
        return (self.nodes[digest] for digest in sorted(self._void))

    def to_share(self) -> list[LogNode]:
        """The entries that other sites need for the same conclusion, in an order in which to append them."""
        if self._shared is None:
            before_removals = frozenset[bytes]().union(*self._removals.values())
            left_out = self._void - before_removals
            found = (node for node in self.nodes.values() if node.digest not in left_out)
            self._shared = sorted(found, key=by_height)
        return self._shared

    def removed_admins(self) -> frozenset[bytes]:
        """Admins that the root has removed, on any branch."""
        return frozenset(self._removals)

    def ancestors(self, digests: Iterable[bytes]) -> set[bytes]:
        """Hashes of the known ones of ``digests`` and of all entries before them."""
        found: set[bytes] = set()
        for digest in digests:
            node = self.nodes.get(digest)
            while node is not None and node.digest not in found:
                found.add(node.digest)
                node = node.parent
        return found

    def path(self, digest: bytes) -> tuple[LogNode, ...]:
        """The entries from the genesis up to this one."""
        return _path(self.nodes[digest])

    # --- the one log -----------------------------------------------------------------------------
    def log(self) -> tuple[tuple[LogNode, ...], Fork | None]:
        """The entries from the genesis on, and the fork if there is one; then they follow its first branch."""
        mends = [node for node in self.valid() if isinstance(node.action, MendFork)]
        trunk: list[LogNode] = []
        if mends:
            trunk = list(_path(min(mends, key=lambda node: (-node.height, node.digest))))
        ranks = self._ranks()
        fork: Fork | None = None
        while True:
            last = trunk[-1] if trunk else None
            children = sorted(self._valid_children(last), key=ranks.__getitem__)
            if not children:
                return tuple(trunk), fork
            if len(children) > 1 and fork is None:
                branches = (self._branch(child, ranks) for child in children)
                fork = Fork(children[0].height, tuple(branches))
            trunk.append(children[0])

    def _ranks(self) -> dict[LogNode, tuple[int, int, bytes]]:
        """For each entry, the rank of the best path that starts with it; smaller is better."""
        found: dict[LogNode, tuple[int, int, bytes]] = {}
        for node in sorted(self.valid(), key=lambda log_node: -log_node.height):
            best = min((found[child][:2] for child in self._valid_children(node)), default=(0, -node.height))
            found[node] = (best[0] - node.is_by_root, best[1], node.digest)
        return found

    def _branch(self, first: LogNode, ranks: dict[LogNode, tuple[int, int, bytes]]) -> Branch:
        path = [first]
        while children := self._valid_children(path[-1]):
            path.append(min(children, key=ranks.__getitem__))
        tip = path[-1]
        return Branch(first.digest, tip.digest, tip.height, tuple(node.data for node in path))

    def _valid_children(self, node: LogNode | None) -> list[LogNode]:
        found = self._children.get(b"" if node is None else node.digest, [])
        return [child for child in found if child.digest not in self._void]


def by_height(node: LogNode) -> tuple[int, bytes]:
    """Sort key that puts each entry after the one it builds on, in the same order at every site."""
    return node.height, node.digest


def _path(node: LogNode) -> tuple[LogNode, ...]:
    found = []
    one: LogNode | None = node
    while one is not None:
        found.append(one)
        one = one.parent
    return tuple(reversed(found))
