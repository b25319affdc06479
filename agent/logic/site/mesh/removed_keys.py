"""What becomes of the documents of a key that may sign no more.

Whoever removes a key first signs its documents again (``agent.cli.trust.takeover``). From then on no site takes a
document of that key, whatever its stamp says. Those that are left in a site's catalog become orphans
(``agent.logic.catalog.orphans``). The same goes for the documents that are outside of a publisher's narrowed scope.
"""

from collections.abc import Iterator
from dataclasses import replace

from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.catalog import Catalog, CatalogEntry
from agent.logic.catalog.orphans import B, Orphans
from agent.logic.identity.document_signing import check_document
from agent.logic.identity.publisher_scope import why_not_signed
from agent.logic.identity.publishers import as_unlimited, find_holder, holders_in, list_holders
from agent.logic.identity.submitters import author_of
from agent.logic.identity.trust_log import TrustLog
from agent.wire.catalog_documents import Body, Document, Job, Review, Submitter
from agent.wire.documents.kinds import key_of
from agent.wire.documents.publisher import KeyClaim, Publisher

TAKEOVER_S = 15.0
"""How long a site waits for the next page of documents that were signed again; a removal may arrive before them."""


class RemovedKeys:
    """Finds the documents of removed keys in one site's catalog, and keeps them as orphans."""

    def __init__(self, catalog: Catalog, trust: TrustLog) -> None:
        """Start without orphans."""
        self._catalog, self._trust = catalog, trust
        self.orphans = Orphans()
        self.due_at = NEVER
        """When to call ``expel``."""
        self._known = self._taken_over()
        self._awaited: frozenset[bytes] = frozenset()

    def _taken_over(self) -> frozenset[bytes]:
        submitters = (submitter for submitter in self._catalog.of_kind(Submitter) if not submitter.is_active)
        return self._trust.taken_over_admins().union(map(author_of, submitters))

    def counting(self) -> frozenset[bytes]:
        """Ids of the admins whose documents count here: those who may sign, and those whose takeover is on its way."""
        return self._awaited.union(self._trust.signers())

    def keys_changed(self, now: float) -> None:
        """The trust log or a submitter has changed."""
        before, self._known = self._known, self._taken_over()
        if removed := self._known - before:
            self._awaited, self.due_at = self._awaited | removed, now + TAKEOVER_S

    def publishers_changed(self, now: float) -> None:
        """A publisher or a claim has changed, which may leave documents without a signer."""
        if self.due_at != NEVER or any(self.without_signer()):
            self.due_at = now + TAKEOVER_S

    def more_follows(self, now: float) -> None:
        """Further pages of documents are on their way."""
        if self.due_at != NEVER:
            self.due_at = now + TAKEOVER_S

    def without_signer(self) -> Iterator[CatalogEntry]:
        """The documents in the catalog that this site would not take again, so that they end with its next start."""
        allowed, submitters = {*self._trust.signers()}, self._catalog.of_kind(Submitter)
        holders = list(holders_in(self._catalog))
        if not (submitters or holders or self._trust.every_admin().keys() - allowed):
            return
        may_submit = {author_of(submitter) for submitter in submitters if submitter.is_active}
        by_key = {holder.author: find_holder(holder.author, holders) for holder in holders}
        for entry in self._catalog:
            author, body = entry.document.author, entry.body
            if author in allowed or isinstance(body, Review) or (author in may_submit and isinstance(body, Job)):
                continue
            if (holder := by_key.get(author)) is None or why_not_signed(holder, entry.document.stamp, body):
                yield entry

    def expel(self) -> list[Body]:
        """Make orphans of the documents that were not taken over; returns them.

        A command of an earlier release takes over nothing. Its user expects the documents to last until the next start.
        """
        self._awaited, self.due_at = frozenset(), NEVER
        waiting = self._trust.every_admin().keys() - self._trust.taken_over_admins()
        expelled: list[Body] = []
        for _ in ("admins", "the keys that they have added", "the keys that claims name"):
            found = [entry for entry in self.without_signer() if entry.document.author not in waiting]
            self._catalog.remove([entry.head.key for entry in found])
            for entry in found:
                self.orphans.add(entry.document, entry.body)
                expelled.append(entry.body)
        return expelled

    def restore(self, document: Document) -> None:
        """Keep a stored document that is not valid any more as an orphan.

        Raises:
            Refused, Malformed: it never was valid.
        """
        submitters = (replace(submitter, is_active=True) for submitter in self._ever_known(Submitter))
        holders = map(as_unlimited, list_holders(self._ever_known(Publisher), self._ever_known(KeyClaim)))
        body = check_document(document, self._trust.every_admin(), submitters, holders)
        valid = self._catalog.get(key_of(body))
        if valid is None or valid.document.stamp < document.stamp:
            self.orphans.add(document, body)
        if valid is not None:
            self._catalog.restrict(self.orphans.limited(valid.document, valid.body))

    def _ever_known(self, kind: type[B]) -> list[B]:
        return [*self._catalog.of_kind(kind), *(body for _, body in self.orphans.of_kind(kind))]
