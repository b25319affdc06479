"""Decides which documents are in use, and when ended ones are removed.

A withdrawal is a newer document. It does not count as in use, but must be kept, because an offline site may
still have the withdrawn one. After ``KEPT_DAYS`` no such site can return: after a year, it has to join
again with an empty state. Then ended models and jobs are removed, of which there are
thousands. The other kinds are kept for ever, so that a revoked token can never become valid again.
"""

from dataclasses import replace
from typing import Final

from agent.wire.catalog_documents import Body, Document, Job
from agent.wire.documents.kinds import kind_of

KEPT_DAYS: Final = 400
_DAY_MS: Final = 86_400_000


def is_in_use(body: Body) -> bool:
    """Whether a document counts against ``DOCUMENTS_IN_USE_MAX``."""
    return kind_of(body).is_in_use(body)


def withdrawn(body: Body) -> Body:
    """Return the document that ends this one."""
    return replace(body, **kind_of(body).ending)


def is_withdrawn(body: Body) -> bool:
    """Whether the document ends an earlier one."""
    ending = kind_of(body).ending
    return bool(ending) and all(getattr(body, name) == value for name, value in ending.items())


def is_forgotten(document: Document, body: Body, wall_ms: int) -> bool:
    """Whether the document is obsolete: all sites remove it, and none accepts it again."""
    if isinstance(body, Job) and body.repeat and body.publish:  # its versions outlive its cancellation
        return False
    return document.stamp.wall_ms < wall_ms - KEPT_DAYS * _DAY_MS and kind_of(body).expires and is_withdrawn(body)
