"""Reads from a document's history which of its versions have passed their rollout. Histories are newest first."""

from collections.abc import Sequence
from itertools import pairwise

from agent.logic.catalog.rollout import is_rollout
from agent.logic.catalog.settings_documents import attempt_id, with_attempt
from agent.wire.catalog_documents import Body, Deployment, FleetSettings


def is_same_change(former: Body, later: Body) -> bool:
    """Whether both roll out the same version or the same settings, on whatever terms."""
    if isinstance(former, Deployment) and isinstance(later, Deployment):
        return (former.version, former.is_active) == (later.version, later.is_active)
    if isinstance(former, FleetSettings) and isinstance(later, FleetSettings):
        return attempt_id(with_attempt(former, 0)) == attempt_id(with_attempt(later, 0))
    return False


def find_unproven(history: Sequence[Body]) -> list[Body]:
    """Return the documents whose rollout had failed, or had not passed, when another change replaced them."""
    deployed = {body.version for body in history if isinstance(body, Deployment)}
    unproven = []
    is_unproven = False
    for later, former in pairwise(history):
        if not is_same_change(former, later):
            is_unproven = _was_given_up(former, later, deployed)
        if is_unproven:
            unproven.append(former)
    return unproven


def _was_given_up(former: Body, later: Body, deployed: set[str]) -> bool:
    if isinstance(later, FleetSettings):
        return later.replaces_unproven
    if not (isinstance(later, Deployment) and isinstance(former, Deployment) and former.rollout and is_rollout(former)):
        return False
    # Commands before 0.5 record no outcome, but they begin the next rollout at the last version that has passed.
    has_same_start = later.is_active and later.rollout is not None and later.rollout.previous == former.rollout.previous
    return later.replaces_unproven or (has_same_start and former.rollout.previous in deployed)


def is_revert(history: Sequence[Body], version: str) -> bool:
    """Whether a version has served before the present one was first deployed."""
    unproven = find_unproven(history)
    deployments = [body for body in history if isinstance(body, Deployment)]
    for deployment in reversed(deployments):
        if deployment.version == deployments[0].version:
            break
        if deployment.version == version and deployment.is_active and deployment not in unproven:
            return True
    return False
