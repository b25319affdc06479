"""A job's terms: everything in its document except the fields that pause, cancel or extend it.

Rule: a site keeps the first terms that it sees for a job. Sites that keep different terms never share a secure sum,
because each key in a sum names its site's terms.
"""

from dataclasses import replace
from hashlib import sha256

from agent.foundation.errors import Refused
from agent.wire.catalog_documents import NO_EXTENSION, Job
from agent.wire.messagepack_codec import pack


def terms_digest(job: Job) -> bytes:
    """Return the SHA-256 of the terms.

    ``submitted_ms``, ``ties_once``, ``labels_results``, ``refuses_rounding`` and the fields for the gate of the
    publication are left out, because older commands drop them when they pause a job.
    """
    terms = replace(job, is_paused=False, is_cancelled=False, begin_by_s=0, submitted_ms=0, labels_results=False)
    terms = replace(terms, publish_if_worse=False, is_start_altered=False, extension=NO_EXTENSION, ties_once=False)
    terms = replace(terms, refuses_rounding=False)
    return sha256(b"atoll job terms 1\0" + pack(terms)).digest()


def sum_terms_digest(job: Job) -> bytes:
    """Return the digest that a key of a secure sum names.

    ``contract`` is left out: it changes no update, and older sites, which do not know it, must get the same digest.
    """
    return terms_digest(replace(job, contract=""))


def with_terms(job: Job, first: Job) -> Job:
    """``job`` with the terms of its ``first`` document."""
    return replace(
        first,
        is_paused=job.is_paused,
        is_cancelled=job.is_cancelled,
        begin_by_s=job.begin_by_s,
        extension=job.extension,
    )


def require_same_terms(job: Job, known: Job) -> None:
    """Check that a new document for a known job has the same terms. A document that cancels the job always passes.

    Raises:
        Refused: it has other terms.
    """
    if not job.is_cancelled and terms_digest(job) != terms_digest(known):
        raise Refused(
            f"job {job.id} is submitted already, with another job spec",
            why=(
                "a job can only be paused, resumed, extended and cancelled: sites have agreed to its job spec, and "
                "their privacy relies on it"
            ),
            mend="submit a new job",
        )
