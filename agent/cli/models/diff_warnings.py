"""Lets ``atoll diff`` warn of deployments that ``apply`` would refuse, so that a branch shows them before it is merged.

A version that the catalog lacks is no reason: a pipeline pushes it just before it applies.
"""

from agent.cli.shared.caller import Caller
from agent.cli.shared.catalog_document_submission import check_can_publish
from agent.cli.shared.reporting import note
from agent.foundation.errors import Refused
from agent.logic.catalog.pruning import Entries
from agent.logic.identity.publisher_scope import check_model, check_place, check_present_place
from agent.wire.catalog_documents import Deployment, Key, ModelVersion
from agent.wire.documents.publisher import Publisher


def warn_of_refusals(caller: Caller, wanted: Entries, present: Entries) -> None:
    """Warn of retired versions, and of what a login's key may not deploy; ``wanted`` includes the pruned entries."""
    publisher = _find_publisher(caller)
    for key, deployment in wanted.items():
        if not isinstance(deployment, Deployment):
            continue
        version_key = Key("model", f"{deployment.model}:{deployment.version}")
        version = wanted.get(version_key, present.get(version_key))
        if deployment.is_active and isinstance(version, ModelVersion) and version.is_retired:
            _warn(f"deployment {deployment.model} names {version_key.name}, which is retired")
        if publisher is not None and deployment != (former := present.get(key)):
            try:
                check_model(publisher, deployment.model)
                if isinstance(former, Deployment) and former.is_active:
                    check_present_place(publisher, former)
                check_place(publisher, deployment)
            except Refused as refusal:
                _warn(refusal.what)


def _find_publisher(caller: Caller) -> Publisher | None:
    if not caller.client.is_login:  # at a site, ``diff`` uses no key
        return None
    try:
        return check_can_publish(caller.client, caller.signer, "deployment").publisher
    except Refused:  # a viewer
        return None


def _warn(reason: str) -> None:
    note(f"atoll: WARNING: apply would refuse this file: {reason}")
