"""Keys that may sign training jobs only, for data scientists who are not admins.

An admin adds such a key to the catalog. The ids of its jobs end with the start of the key's id, so
that every site can check that nobody changes another's job.
"""

from collections.abc import Iterable
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId
from agent.logic.identity.certificates import key_id
from agent.logic.identity.claims import is_job_id
from agent.wire.catalog_documents import Submitter

_MARK_CHARS: Final = 8


def author_of(one: Submitter) -> bytes:
    """The ``author`` in documents signed by this submitter."""
    return key_id(Ed25519PublicKey.from_public_bytes(one.key))


def key_of_submitter(author: bytes, submitters: Iterable[Submitter]) -> Ed25519PublicKey | None:
    """The public key of ``author``, if it may submit jobs now."""
    for submitter in submitters:
        if submitter.is_active and author_of(submitter) == author:
            return Ed25519PublicKey.from_public_bytes(submitter.key)
    return None


def own_job_id(drafted: JobId, author: bytes) -> JobId:
    """The id under which ``author`` may submit a drafted job.

    Raises:
        UsageError: the job's name is too long for it.
    """
    found = JobId(f"{drafted}-{_mark(author)}")
    if not is_job_id(found):
        raise UsageError(
            f"the job's name is too long: {drafted[:80]}",
            why="the id of a submitter's job also names its key",
            mend="choose one of at most 62 characters",
        )
    return found


def is_own(job: JobId, author: bytes) -> bool:
    """Whether the job belongs to the submitter ``author``."""
    return job.endswith(f"-{_mark(author)}")


def _mark(author: bytes) -> str:
    return author.hex()[:_MARK_CHARS]
