"""Reviewers' signatures on the digest of code, and the rules for which signatures count.

Two things must hold for a signature to count at a site. The site's settings name the key, so no admin can make up a
reviewer. And the key is an admin's, or an admin has added it to the catalog, so no member can fill the catalog with
signatures of keys that it makes.

Sites go on taking the documents of a removed key, which count only for the code that its removal has kept. Otherwise a
site could miss a withdrawal, and the signature before it would count again if the key came back.
"""

import hashlib
from collections.abc import Collection, Iterable

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, short
from agent.logic.identity.certificates import is_signed_with, key_id
from agent.wire.catalog_documents import Document, Review, Reviewer, Unsigned
from agent.wire.documents.publisher import Publisher
from agent.wire.limits import REVIEWS_MAX
from agent.wire.messagepack_codec import pack

_MEND = "an admin can let this key review code: atoll reviewer add NAME PUBLIC"


def id_of(key: bytes) -> bytes:
    """The id of a raw public key, as in ``Document.author``."""
    return key_id(Ed25519PublicKey.from_public_bytes(key))


def reviewer(owner: str, key: bytes) -> Reviewer:
    """The document that lets a key sign reviews."""
    return Reviewer("reviewer", id_of(key).hex(), key, owner)


def review(code: Digest, key: bytes, *, is_approved: bool) -> Review:
    """The document with which a key approves code, or withdraws that."""
    return Review("review", hashlib.sha256(code + key).hexdigest(), code, key, is_approved)


def check_name(body: Review | Reviewer | Publisher) -> None:
    """Check that the name follows from the content, so that a document can replace only one of the same key.

    Raises:
        Malformed: it does not.
    """
    expected = review(body.code, body.key, is_approved=True).name if isinstance(body, Review) else id_of(body.key).hex()
    if body.name != expected:
        raise Malformed(f"the name of {body.kind} {body.name[:80]!r} does not belong to its key")


def check_review(document: Document, body: Review) -> Review:
    """Return a review that its own key has signed.

    Raises:
        Refused: another key has, even if it is an admin's.
        Malformed: see ``check_name``.
    """
    check_name(body)
    unsigned = pack(Unsigned(document.stamp, document.author, document.body))
    key = Ed25519PublicKey.from_public_bytes(body.key)
    if key_id(key) != document.author or not is_signed_with(key, document.signature, unsigned):
        raise Refused(f"the review is not signed by its reviewer {short(key_id(key))}")
    return body


class ReviewKeys(Struct):
    """The keys that the trust log and the catalog know, by their id."""

    admins: Collection[bytes]
    removed_admins: Collection[bytes]
    reviewers: Collection[Reviewer]

    def counting(self) -> dict[bytes, str]:
        """The keys whose signatures may count now, each with a name for display."""
        found = {admin: f"admin {short(admin)}" for admin in self.admins}
        for reviewer in self.reviewers:
            author = bytes.fromhex(reviewer.name)
            if reviewer.is_active and author not in self.removed_admins:
                found[author] = reviewer.owner
            else:
                found.pop(author, None)
        return found

    def owners(self) -> dict[bytes, str]:
        """As ``counting``, with the removed keys of which some signatures were kept."""
        kept = {bytes.fromhex(reviewer.name): reviewer.owner for reviewer in self.reviewers if reviewer.kept}
        return kept | self.counting()

    def signatures(self, reviews: Iterable[Review]) -> dict[Digest, list[Review]]:
        """The reviews that approve and count, by code."""
        found: dict[Digest, list[Review]] = {}
        counting, counts = self.counting(), dict[bytes, bool]()
        kept = {(reviewer.key, code) for reviewer in self.reviewers for code in reviewer.kept}
        for review in reviews:
            if review.key not in counts:
                counts[review.key] = id_of(review.key) in counting
            if review.is_approved and (counts[review.key] or (review.key, review.code) in kept):
                found.setdefault(review.code, []).append(review)
        return found

    def require_known(self, author: bytes) -> None:
        """Raise ``Refused`` unless the key may sign reviews, or once could."""
        is_admin = author in self.admins or author in self.removed_admins
        if not is_admin and all(reviewer.name != author.hex() for reviewer in self.reviewers):
            raise Refused(f"{short(author)} is neither a reviewer nor an admin", mend=_MEND)

    def require_counting(self, author: bytes) -> None:
        """Raise ``Refused`` unless the key may sign reviews now."""
        self.require_known(author)
        if author not in self.counting():
            raise Refused(f"{short(author)} may no longer review code", mend=_MEND)

    def require_allowed(self, body: Review, known: Iterable[Review]) -> None:
        """Check a review that a person submits here; those from other sites are merged without this check.

        Raises:
            Refused: the key was removed, has reached ``REVIEWS_MAX``, or has nothing to withdraw.
        """
        own = {review.code for review in known if review.key == body.key}
        if body.is_approved:
            self.require_counting(id_of(body.key))
        if body.code in own:
            return
        if not body.is_approved:
            raise Refused("this key has no signature on that code to withdraw")
        if len(own) >= REVIEWS_MAX:
            raise Refused(f"this key has signed {REVIEWS_MAX:,} digests, which is the limit", mend="use a new key")
