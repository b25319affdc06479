"""Signs the documents of a key again with another, so that they stay in force when the key is removed.

No site takes a document of a removed key, because nobody can tell an old document from a backdated one. Each new
document is stamped just after the one that it replaces. So it loses to any real change, and jobs keep their order.
"""

import argparse
import base64
import sys
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.cli.shared.catalog_document_submission import find_bodies, requests_of, submit_signed
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import abridged
from agent.cli.shared.publisher_keys import PublisherDocuments
from agent.cli.trust.takeover_review import Version, read_review, write_review
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError, UsageError
from agent.logic.catalog.document_lifetime import is_forgotten, is_withdrawn, withdrawn
from agent.logic.catalog.hybrid_clock import HybridClock
from agent.logic.identity.document_signing import check_document, sign_packed
from agent.logic.identity.publishers import holders_in
from agent.logic.identity.reviews import id_of
from agent.wire.answers.catalog import DocumentHistory, DocumentRow, Documents
from agent.wire.catalog_documents import (
    Deployment,
    Document,
    EnrolmentKey,
    ModelVersion,
    Review,
    Reviewer,
    Scope,
    Stamp,
    Submitter,
)
from agent.wire.documents.application import EntryToken
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.documents.publisher import KeyClaim

NAMES_SHOWN_MAX = 20


@dataclass(frozen=True, slots=True)
class Step:
    """What becomes of one document."""

    present: Version
    kept: Version | None
    """The version that stays in force; None: the document is withdrawn."""

    @property
    def action(self) -> str:
        """As the command prints it."""
        if self.kept is None:
            return "withdrawn"
        return "kept" if self.kept == self.present else "rolled back"


class Takeover:
    """Plans and carries out the takeover of some keys' documents."""

    def __init__(self, client: AdminClient, admins: Mapping[bytes, Ed25519PublicKey], authors: Iterable[bytes]) -> None:
        """``admins``: all whose documents can be checked. ``authors``: the ids of the keys that go."""
        self._client, self._admins, self._authors = client, admins, set(authors)
        self.submitters = find_bodies(client, Submitter, "submitter")
        self.holders = list(holders_in(PublisherDocuments(client)))
        self.is_affected: Callable[[Version], bool] = lambda _: True
        """Which documents of the keys would lose their signer."""
        self._kept: set[str] | None = None
        """Ids of the versions that a review has kept; None: there was no review."""

    def signed(self) -> list[Version]:
        """The documents of these keys in the catalog."""
        rows = Documents.read(self._client.get("/1/documents")).documents
        versions = self.checked(row for row in rows if bytes.fromhex(row.author) in self._authors)
        return list(filter(self.is_affected, versions))

    def checked(self, rows: Iterable[DocumentRow]) -> list[Version]:
        """Return the documents with valid signatures, so that a compromised site cannot get forged documents signed."""
        found, now_ms = [], int(wall_s() * 1000)
        submitters = [replace(submitter, is_active=True) for submitter in self.submitters]
        holders = [replace(holder, publisher=replace(holder.publisher, is_active=True)) for holder in self.holders]
        for row in rows:
            document = Document(
                Stamp(row.wall_ms, row.count),
                bytes.fromhex(row.author),
                base64.b64decode(row.body),
                bytes.fromhex(row.signature),
            )
            try:
                body = check_document(document, self._admins, submitters, holders)
            except AtollError as error:
                name = abridged([f"{row.kind} {row.name}"], 1)
                print(f"atoll: WARNING: {name} is left out: {error.what}", file=sys.stderr)
                continue
            if not is_forgotten(document, body, now_ms):
                found.append(Version(document, body))
        return found

    def around(self, args: argparse.Namespace, signer: Ed25519PrivateKey, remove: Callable[[], object]) -> list[Step]:
        """Take over the documents, call ``remove``, and take over those that were signed meanwhile."""
        versions = self.signed()
        self.review(args, versions)
        steps = self.plan(versions)
        print_steps(args, steps)
        self.carry_out(signer, steps)
        remove()
        return steps + self.finish(args, signer, steps)

    def review(self, args: argparse.Namespace, versions: Sequence[Version]) -> None:
        """Read the file of ``--review``, if that is given.

        Raises:
            UsageError: it did not exist, and has been written now.
        """
        if getattr(args, "review", None) is None:
            return
        if args.review.exists():
            self._kept = read_review(args.review, self._authors)
            return
        write_review(args.review, map(self._history, versions), self._authors)
        raise UsageError(
            f"nothing is changed yet: {args.review} now lists the {len(versions)} resources of the key",
            mend="change keep to drop there for what its owner did not sign, and run this again",
        )

    def plan(self, versions: Iterable[Version]) -> list[Step]:
        """Decide which version of each document stays."""
        if (kept := self._kept) is None:
            return [Step(version, version) for version in versions]
        steps = [self._plan_reviewed(version, kept, ()) for version in versions]
        models = (step.present.body for step in steps if step.kept is None)
        dropped = {(body.name, body.version) for body in models if isinstance(body, ModelVersion)}
        return [
            self._plan_reviewed(step.present, kept, dropped) if step.kept and _deploys(step.kept, dropped) else step
            for step in steps
        ]

    def _plan_reviewed(self, present: Version, kept: set[str], dropped: Container[tuple[str, str]]) -> Step:
        """A deployment goes with the version that it names, which would otherwise go on answering."""
        history = [present] if present.id in kept and not _deploys(present, dropped) else self._history(present)
        good = (version for version in history if version.id in kept or version.document.author not in self._authors)
        return Step(present, next((version for version in good if not _deploys(version, dropped)), None))

    def _history(self, version: Version) -> list[Version]:
        """The version, and the earlier ones to which it could go back."""
        key, body = key_of(version.body), version.body
        if isinstance(body, Review):
            return [version]
        try:
            rows = DocumentHistory.read(self._client.get("/1/documents/history", kind=key.kind, name=key.name)).history
        except AtollError:
            return [version]  # an orphan, or a kind that this agent keeps no history of
        earlier = [
            other
            for other in self.checked(rows)
            if other.document.stamp < version.document.stamp
            and key_of(other.body) == key
            and not (
                isinstance(other.body, ModelVersion)
                and isinstance(body, ModelVersion)
                and other.body.files != body.files
            )
        ]
        return [version, *earlier]

    def carry_out(self, signer: Ed25519PrivateKey, steps: Sequence[Step]) -> None:
        """Sign and submit the new documents.

        Raises:
            Refused: the site did not take one. The command can be repeated.
        """
        documents = []
        # A claim needs its publisher, and only the invitation's key can sign it.
        for step in sorted(steps, key=lambda step: isinstance(step.present.body, KeyClaim)):
            present, now_ms = step.present, int(wall_s() * 1000)
            if isinstance(present.body, Review):
                continue  # only its own key can sign it; see ``with_kept_reviews``
            stamp = HybridClock(present.document.stamp).tick(0 if step.kept == present else now_ms)
            if isinstance(present.body, KeyClaim):
                documents += [present.document] if step.kept else []
            elif step.kept is not None:
                documents.append(sign_packed(signer, stamp, _packed_body(step.kept)))
            elif is_withdrawn(ended := withdrawn(present.body)):
                documents.append(sign_packed(signer, stamp, BODIES.pack(ended)))
        first = 0
        for request in requests_of((document.body,) for document in documents):
            submit_signed(self._client, documents[first : first + len(request)])
            first += len(request)

    def finish(self, args: argparse.Namespace, signer: Ed25519PrivateKey, done: Sequence[Step]) -> list[Step]:
        """After the removal, take over what the key has signed since the listing."""
        seen = {step.present.document for step in done}
        steps = self.plan(version for version in self.signed() if version.document not in seen)
        print_steps(args, steps)
        self.carry_out(signer, steps)
        return steps

    def warnings(self, steps: Sequence[Step]) -> list[str]:
        """What the admin may have to do next."""
        staying = [step.kept for step in steps if step.kept is not None]
        secrets = [
            version.name
            for version in staying
            if isinstance(version.body, Scope | EntryToken | EnrolmentKey) and version.body.is_active
        ]
        retired = {key_of(step.present.body).name for step in steps if step.kept is None}
        deployed = [
            name
            for deployment in (find_bodies(self._client, Deployment, "deployment") if retired else ())
            if deployment.is_active and (name := f"{deployment.model}:{deployment.version}") in retired
        ]
        texts = (
            (
                secrets,
                "the key's owner may still have the secrets of {}; if that matters, revoke them and create new ones",
            ),
            (deployed, "a deployment still names {}; remove it: atoll model remove"),
        )
        return [text.format(abridged(names, NAMES_SHOWN_MAX)) for names, text in texts if names]


def _deploys(version: Version, models: Container[tuple[str, str]]) -> bool:
    body = version.body
    return isinstance(body, Deployment) and body.is_active and (body.model, body.version) in models


def _packed_body(version: Version) -> bytes:
    """The signed bytes. A publisher's code gets its mark, or the admin's signature would approve it at some sites."""
    needs_mark = isinstance(version.body, ModelVersion) and version.body.is_publishers_code
    return BODIES.pack(version.body) if needs_mark else version.document.body


def with_kept_reviews(client: AdminClient, steps: Iterable[Step], owner: str) -> list[Reviewer]:
    """The document that lets an admin's kept reviews count after the removal; none if there are none that count now."""
    bodies = (step.kept.body for step in steps if step.kept is not None)
    reviews = [body for body in bodies if isinstance(body, Review) and body.is_approved]
    if not reviews:
        return []
    key = reviews[0].key
    known = (reviewer for reviewer in find_bodies(client, Reviewer, "reviewer") if reviewer.key == key)
    present = next(known, Reviewer("reviewer", id_of(key).hex(), key, owner))
    kept = tuple(review.code for review in reviews)
    return [replace(present, is_active=False, kept=kept)] if present.is_active else []


def print_steps(args: argparse.Namespace, steps: Iterable[Step]) -> None:
    """Print a line for each action and kind; nothing with ``--json``."""
    named = sorted((step.action, *step.present.name.split(" ", 1)) for step in steps)
    for (action, kind), group in groupby(() if args.json else named, key=lambda row: row[:2]):
        names = [row[2] for row in group]
        shown_max = len(names) if getattr(args, "dry_run", False) else NAMES_SHOWN_MAX
        print(f"{action:<11} {kind:<10} {abridged(names, shown_max)}", flush=True)


def rows_of(steps: Iterable[Step]) -> list[Json]:
    """The steps for ``--json``."""
    keyed = ((key_of(step.present.body), step.action) for step in steps)
    return [{"kind": key.kind, "name": key.name, "action": action} for key, action in keyed]
