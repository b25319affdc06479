"""Decides which documents are in use, and when ended ones are removed.

A withdrawal is a newer document. It does not count as in use, but must be kept, because an offline site may
still have the withdrawn one. After ``KEPT_DAYS`` no such site can return: certificates can be renewed for 90
days at most, and later it has to join again. Then ended models and jobs are removed, of which there are
thousands. The other kinds are kept for ever, so that a revoked token can never become valid again.
"""

from typing import Final

from agent.wire.catalog_documents import (
    Body,
    Deployment,
    Document,
    EnrolmentKey,
    FleetSettings,
    Job,
    ModelVersion,
    Policy,
    Review,
    Reviewer,
    Scope,
    Submitter,
)

KEPT_DAYS: Final = 400
_DAY_MS: Final = 86_400_000


def is_in_use(body: Body) -> bool:
    """Whether a document counts against ``DOCUMENTS_IN_USE_MAX``."""
    match body:
        case ModelVersion():
            return not body.is_retired
        case Deployment() | Policy() | Scope() | Submitter() | Reviewer() | EnrolmentKey() | FleetSettings():
            return body.is_active
        case Review():
            return body.is_approved
        case Job():
            return False  # jobs end by themselves
        case _:
            return True


def is_forgotten(document: Document, body: Body, wall_ms: int) -> bool:
    """Whether the document is obsolete: all sites remove it, and none accepts it again."""
    is_over = (isinstance(body, ModelVersion) and body.is_retired) or (isinstance(body, Job) and body.is_cancelled)
    return is_over and document.stamp.wall_ms < wall_ms - KEPT_DAYS * _DAY_MS
