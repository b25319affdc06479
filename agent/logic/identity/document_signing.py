"""Signs catalog documents, and checks them before a site accepts them.

A document is valid because an admin's key signed it, or a key that an admin has allowed to, whoever delivered it.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.foundation.errors import Malformed, Refused
from agent.foundation.ids import JobId, short
from agent.logic.identity.certificates import is_signed_with, key_id
from agent.logic.identity.claims import is_job_id, is_jurisdiction, is_model_name, is_name
from agent.logic.identity.publisher_scope import check_kind, check_signed
from agent.logic.identity.publishers import KeyHolder, find_holder
from agent.logic.identity.reviews import check_name, check_review
from agent.logic.identity.submitters import is_own, key_of_submitter
from agent.wire.catalog_documents import (
    Body,
    Document,
    Job,
    ModelVersion,
    Review,
    Reviewer,
    Stamp,
    Submitter,
    UnknownDocument,
    Unsigned,
)
from agent.wire.documents.kinds import BODIES, KINDS, key_of, kind_of
from agent.wire.documents.publisher import Publisher
from agent.wire.limits import DOCUMENT_BYTES_MAX
from agent.wire.messagepack_codec import pack


def sign_document(admin_key: Ed25519PrivateKey, stamp: Stamp, body: Body) -> Document:
    """Sign ``body`` with an admin's key.

    Raises:
        Malformed: a name in ``body`` is invalid, or it is longer than ``DOCUMENT_BYTES_MAX``.
    """
    check_names(body)
    return sign_packed(admin_key, stamp, BODIES.pack(body))


def sign_packed(admin_key: Ed25519PrivateKey, stamp: Stamp, packed: bytes) -> Document:
    """As ``sign_document``, for a packed body, so that fields unknown to this version are kept."""
    if len(packed) > DOCUMENT_BYTES_MAX:
        raise Malformed(f"resource of {len(packed)} bytes", why=f"the limit is {DOCUMENT_BYTES_MAX}")
    author = key_id(admin_key.public_key())
    return Document(stamp, author, packed, admin_key.sign(pack(Unsigned(stamp, author, packed))))


def check_document(
    document: Document,
    admins: Mapping[bytes, Ed25519PublicKey],
    submitters: Iterable[Submitter] = (),
    holders: Iterable[KeyHolder] = (),
) -> Body:
    """The body of a document signed by an admin, of a submitter's job, or of a document within a publisher's scope.

    A review is valid here only if it is an admin's own.

    Args:
        document: as received.
        admins: who may sign now (``TrustLog.signers``).
        submitters: those in the catalog.
        holders: the keys of the publishers in the catalog.

    Raises:
        Refused: its author may not sign it, or the signature is wrong.
        Malformed: it holds an invalid name or does not decode.
    """
    author = document.author
    if (key := admins.get(author) or key_of_submitter(author, submitters)) is None:
        return _check_publishers(document, find_holder(author, holders))
    body = verified_body(document, key)
    if (signer := kind_of(body).signer) == "reviewer":
        check_review(document, cast("Review", body))  # an admin cannot sign for a reviewer
    if signer == "invitation":
        raise Refused("only the key of an invitation can accept it")
    if author in admins or (signer == "admin or submitter" and is_own(JobId(key_of(body).name), author)):
        return body
    if (holder := find_holder(author, holders)) is None:
        raise _only_submitter(author)
    return _check_publishers(document, holder)


def _check_publishers(document: Document, holder: KeyHolder | None) -> Body:
    if holder is None:
        raise _no_admin(document.author)
    body = verified_body(document, Ed25519PublicKey.from_public_bytes(holder.key))
    check_signed(holder, document.stamp, body)
    return as_publishers(body)


def as_publishers(body: Body) -> Body:
    """Return a body as it counts if a publisher has signed it."""
    is_code = isinstance(body, ModelVersion) and body.kind.needs_approval
    return replace(cast("ModelVersion", body), is_publishers_code=True) if is_code else body


def verified_body(document: Document, key: Ed25519PublicKey) -> Body:
    """The body of a document that this key has signed, whether or not it may; errors as ``check_document``."""
    unsigned = Unsigned(document.stamp, document.author, document.body)
    if not is_signed_with(key, document.signature, pack(unsigned)):
        raise Refused(f"resource is not signed by {short(document.author)}")
    body: Body = BODIES.unpack(document.body, DOCUMENT_BYTES_MAX)
    check_names(body)
    return body


def check_author(
    author: bytes,
    kind: str,
    admins: Container[bytes],
    submitters: Iterable[Submitter] = (),
    holder: KeyHolder | None = None,
) -> None:
    """Raise the ``Refused`` that a site would raise for any new document of this author and kind.

    ``holder``: the result of ``holder_of``.
    """
    is_submitter = key_of_submitter(author, submitters) is not None
    if author in admins or (is_submitter and kind in KINDS and KINDS[kind].signer == "admin or submitter"):
        return
    if holder is None:
        raise _only_submitter(author) if is_submitter else _no_admin(author)
    if holder.refusal is not None:
        raise holder.refusal
    check_kind(holder, kind)


def _no_admin(author: bytes) -> Refused:
    return Refused(
        f"{short(author)} is not an admin of this cluster",
        why="the trust log does not name that key, or it was removed",
        mend="sign with an admin key; for training jobs an admin can let this one submit:"
        " atoll submitter add NAME PUBLIC",
    )


def _only_submitter(author: bytes) -> Refused:
    return Refused(
        f"{short(author)} may sign its own training jobs only",
        why="an admin has let this key submit jobs, and do nothing else",
        mend="have an admin sign this",
    )


def check_names(body: Body) -> None:
    """Check all names in a document; they become file names and database keys, so none may be a path.

    Raises:
        Malformed: a name or jurisdiction is invalid.
    """
    if isinstance(body, Job) and not is_job_id(body.id):
        raise Malformed(f"{body.id[:80]!r} is not a job id")
    if isinstance(body, Reviewer | Review | Publisher):
        check_name(body)
    if isinstance(body, UnknownDocument) and body.kind in KINDS:
        raise Malformed(f"a resource of an unknown kind calls itself a {body.kind}")
    kind = kind_of(body)
    for model in kind.models(body):
        if not is_model_name(model):
            raise Malformed(
                f"{model[:80]!r} is not a name",
                why="a model's name is 1 to 64 of A-Z a-z 0-9 . _ - and starts with a letter or digit",
            )
    for name in kind.names(body):
        if not is_name(name):
            raise Malformed(
                f"{name[:80]!r} is not a name",
                why="a name is 1 to 64 of a-z 0-9 . _ - and starts with a letter or digit",
            )
    for label in kind.jurisdictions(body):
        if not is_jurisdiction(label):
            raise Malformed(f"{label[:80]!r} is not a jurisdiction")


def labels_of(body: Body) -> tuple[str, ...]:
    """The jurisdictions in a document."""
    return kind_of(body).jurisdictions(body)
