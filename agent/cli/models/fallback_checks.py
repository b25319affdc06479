"""Refuses the fallbacks of a catalog file that could never answer, or would answer wrongly."""

from collections.abc import Iterable, Mapping

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.logic.serving.fallback_fit import OTHER_KIND, OTHER_SPACE, find_misfit
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.wire.answers.publishing import ServedMetadata
from agent.wire.catalog_documents import Body, Deployment, Key, ModelVersion
from agent.wire.documents.fallback import FALLBACKS_MAX, Fallback, identify_weights
from agent.wire.documents.kinds import key_of


def check_fallbacks(client: AdminClient, bodies: Iterable[Body], present: Mapping[Key, Body]) -> None:
    """Check the fallbacks among ``bodies`` against the catalog as it will be.

    Raises:
        UsageError: one names an unknown or unfit model, or closes a cycle.
    """
    changed = {key_of(body): body for body in bodies}
    catalog = {**present, **changed}
    targets = {body.requested: body.model for body in catalog.values() if isinstance(body, Fallback) and body.is_active}
    for body in changed.values():
        if isinstance(body, Fallback) and body.is_active:
            _check_chains(body.requested, targets)
            _check_fit(client, body, catalog)
        elif isinstance(body, Deployment) and not body.is_active and body.model in targets.values():
            _warn(f"{body.model} is the fallback of another model, and is no longer deployed")


def _check_chains(name: str, targets: Mapping[str, str]) -> None:
    """Check each chain that leads through this model."""
    for start in (name, *targets):
        chain = [start]
        while chain[-1] in targets and chain[-1] not in chain[:-1] and len(chain) <= FALLBACKS_MAX + 1:
            chain.append(targets[chain[-1]])
        if name not in chain:
            continue
        if chain[-1] in chain[:-1]:
            raise UsageError(f"the fallbacks form a cycle: {' -> '.join(chain)}", mend="end one with is_active = false")
        if len(chain) > FALLBACKS_MAX + 1:
            raise UsageError(
                f"the chain {' -> '.join(chain)} is too long", why=f"a request tries {FALLBACKS_MAX} fallbacks at most"
            )


def _check_fit(client: AdminClient, fallback: Fallback, catalog: Mapping[Key, Body]) -> None:
    first, first_signature = _describe(client, fallback.requested, catalog)
    second, second_signature = _describe(client, fallback.model, catalog)
    has_same_weights = first is not None and second is not None and identify_weights(first) == identify_weights(second)
    misfit = ""
    if first and second and first.kind.takes_text != second.kind.takes_text:
        misfit = OTHER_KIND
    elif first_signature and second_signature:
        misfit = find_misfit(first_signature, second_signature, has_same_weights=has_same_weights)
    else:
        unserved = fallback.model if first_signature else fallback.requested
        _warn(f"fallback.{fallback.requested}: the models were not compared, because no site serves {unserved} now")
    if misfit:
        raise UsageError(
            f"{fallback.model} cannot stand in for {fallback.requested}", why=misfit, mend="name another model"
        )
    if first and second and first.kind.needs_upstream and second.kind.needs_upstream and not has_same_weights:
        note(f"atoll: fallback.{fallback.requested} does not apply to /v1/embeddings: {OTHER_SPACE}")


def _describe(
    client: AdminClient, name: str, catalog: Mapping[Key, Body]
) -> tuple[ModelVersion | None, Signature | None]:
    """Return what is known of the deployed version. One that a job has published is not in the catalog."""
    served = ServedMetadata.read(client.get("/1/publishing/served", model=name))
    signature = None if served.metadata is None else signature_of_metadata(served.metadata)
    deployment = catalog.get(Key("deployment", name))
    if deployment is None and served:
        return None, signature
    if not (isinstance(deployment, Deployment) and deployment.is_active):
        raise UsageError(f"a fallback names {name}, which is not deployed", mend="atoll model list shows what there is")
    version = catalog.get(Key("model", f"{name}:{deployment.version}"))
    return version if isinstance(version, ModelVersion) else None, signature


def _warn(text: str) -> None:
    note(f"atoll: WARNING: {clean(text)}")
