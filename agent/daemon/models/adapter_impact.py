"""Finds the adapters that a change of their base model would stop, or leave on an earlier version."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from agent.daemon.core.site_names import name_of
from agent.daemon.models.holdings import ready_at
from agent.logic.site.site import Site
from agent.wire.answers.publishing import AffectedHolding, DeploymentPlan
from agent.wire.catalog_documents import Body, Deployment, ModelVersion

NAMES_SHOWN_MAX: Final = 4


class _Effect(NamedTuple):
    """What happens to some adapters."""

    action: str
    """As in ``HoldingRow``."""
    text: str
    hits: Callable[[ModelVersion], bool]
    sites: Sequence[str] | None = None
    """None: everywhere."""


def list_affected_adapters(
    site: Site, bodies: Sequence[Body], plans: Sequence[DeploymentPlan]
) -> list[AffectedHolding]:
    """Return a row for each site where signing ``bodies`` would affect adapters; ``plans``: those of the bodies."""
    changed = {body.model for body in bodies if isinstance(body, Deployment)}
    by_base = {
        base: [adapter.version for adapter in adapters if adapter.version.name not in changed]
        for base, adapters in site.versions.list_adapters().items()
    }
    rows = []
    for base, effect in _list_effects(site, bodies, {plan.model: plan.losing for plan in plans}):
        adapters = [*filter(effect.hits, by_base.get(base, ()))]
        found = {}
        for member in (site.me, *site.swim.members()) if adapters else ():
            name = name_of(site, member)
            if (effect.sites is None or name in effect.sites) and (ready := ready_at(site, member, adapters)):
                found[name] = ready
        if adapters and not found and effect.sites is None:  # their base is scaled to zero, or its sites are off
            found["all sites"] = adapters
        rows += [_make_row(name, hit, effect) for name, hit in found.items()]
    return rows


def _list_effects(
    site: Site, bodies: Sequence[Body], losing: Mapping[str, Sequence[str]]
) -> Iterator[tuple[str, _Effect]]:
    """Yield each with the name of the base model."""
    versions, deployed = site.versions.all_versions(), site.versions.deployed()
    given = {(body.name, body.version): body for body in bodies if isinstance(body, ModelVersion)}
    withdrawn = {body.model for body in bodies if isinstance(body, Deployment) and not body.is_active}
    for name in sorted(withdrawn.intersection(deployed)):
        yield name, _Effect("refuse", f"would lose the base model {name}", lambda _: True)
    for name, sites in losing.items():
        if sites and name not in withdrawn:
            yield name, _Effect("refuse", f"would lose the base model {name}", lambda _: True, sites)
    retired = {key for key, body in given.items() if body.is_retired}
    for name, number in sorted(retired):
        if name not in withdrawn and (name, number) in versions and not versions[name, number].is_retired:
            yield name, _Effect("refuse", f"would lose the base {name}:{number}", _is_bound_to(name, number))
    for body in bodies:
        if isinstance(body, Deployment) and body.is_active:
            name, former = body.model, deployed.get(body.model, body.version)
            new = (versions | given).get((name, body.version))
            # A draft, which has no bytes, may turn out to be the deployed version.
            if former != body.version and (name, former) not in retired and new is not None and new.bytes:
                text = f"will keep {name}:{former} loaded, until pushed again for the new version"
                yield name, _Effect("warn", text, _is_bound_to(name, former))


def _is_bound_to(name: str, number: str) -> Callable[[ModelVersion], bool]:
    return lambda adapter: adapter.base == f"{name}:{number}"


def _make_row(site: str, adapters: Sequence[ModelVersion], effect: _Effect) -> AffectedHolding:
    names = sorted(adapter.name for adapter in adapters)
    shown = ", ".join(names[:NAMES_SHOWN_MAX]) + (", ..." if len(names) > NAMES_SHOWN_MAX else "")
    subject = f"the adapter {shown}" if len(names) == 1 else f"{len(names)} adapters ({shown})"
    return AffectedHolding(
        site=site, kind="adapters", action=effect.action, names=names[:NAMES_SHOWN_MAX], text=f"{subject} {effect.text}"
    )
