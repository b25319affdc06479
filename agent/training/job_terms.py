"""A job's terms: all of its document but what pausing, resuming and cancelling change.

Rule: a site keeps the terms that it has seen first. Sites that have seen different ones first are never in one secure sum,
because each key of a sum names its site's terms.
"""

from dataclasses import replace
from hashlib import sha256

from agent.foundation.errors import Refused
from agent.wire.catalog_documents import Job
from agent.wire.messagepack_codec import pack


def terms_digest(job: Job) -> bytes:
    """SHA-256 of the terms. ``submitted_ms`` is none of them, as older commands drop it when they pause a job."""
    terms = replace(job, is_paused=False, is_cancelled=False, begin_by_s=0, submitted_ms=0)
    return sha256(b"atoll job terms 1\0" + pack(terms)).digest()


def with_terms(job: Job, first: Job) -> Job:
    """``job`` with the terms of its ``first`` document."""
    return replace(first, is_paused=job.is_paused, is_cancelled=job.is_cancelled, begin_by_s=job.begin_by_s)


def require_same_terms(job: Job, known: Job) -> None:
    """Check a document that is submitted for a known job; one that cancels it is always welcome.

    Raises:
        Refused: it has other terms.
    """
    if not job.is_cancelled and terms_digest(job) != terms_digest(known):
        raise Refused(
            f"job {job.id} is submitted already, with other terms",
            why="a job can only be paused, resumed and cancelled: sites have agreed to its terms, and their privacy relies on them",
            mend="submit a new job",
        )
