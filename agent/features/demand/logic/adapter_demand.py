"""Turns the requests that wait for an adapter into demand for its base model, and the verdicts back.

An adapter has no copies of its own, so its requests count for the base, under a label with a mark
(``wire.placement_messages.with_mark``). The mark stands for the sites that may serve the adapter. Each site derives the
same marks from the catalog, and adapters with the same limits share one.
"""

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from agent.features.demand.logic.demand_fleet import AdapterLimits
from agent.features.demand.logic.environment import Label
from agent.features.demand.logic.searches import AWAITED_S
from agent.features.demand.logic.site_environment import SiteEnvironment
from agent.foundation.ids import SiteId
from agent.logic.site.models.adapter_bases import DeployedAdapter
from agent.logic.site.models.scaling_machine import Loadable, ScalingHost
from agent.wire.catalog_documents import Deployment
from agent.wire.engines import ENGINES
from agent.wire.gateway_control_messages import model_key
from agent.wire.messagepack_codec import pack
from agent.wire.placement_messages import MARK_SIGN, DemandCounted, HostFound, ModelCounts, NoHostFound, with_mark

MARK_BYTES: Final = 8
Verdict = HostFound | NoHostFound


class AdapterDemand:
    """For the adapters whose base model follows demand."""

    def __init__(self, surroundings: SiteEnvironment, host: ScalingHost) -> None:
        self._surroundings = surroundings
        self._versions = host.versions
        self._site_models = host.site_models
        self._swim = host.swim
        self._adapters: dict[str, tuple[DeployedAdapter, str]] = {}
        """Each with its mark, by name."""
        self._asked_at: dict[tuple[str, Label], dict[tuple[str, Label], float]] = {}
        """For a base and a label with a mark: when the gateway last asked for each adapter and label."""

    def read_catalog(self) -> bool:
        """Follow the deployments; returns whether the adapters have changed."""
        before = self._adapters
        self._adapters = {}
        offered = self._surroundings.offered
        by_base = self._versions.list_adapters() if offered else {}
        marks: dict[AdapterLimits, str] = {}
        for base in by_base.keys() & offered.keys():
            for adapter in by_base[base]:
                if (limits := self._find_limits(adapter)) is None:
                    continue
                if limits not in marks:
                    marks[limits] = MARK_SIGN + hashlib.sha256(pack(limits)).digest()[:MARK_BYTES].hex()
                self._adapters[adapter.version.name] = adapter, marks[limits]
        self._surroundings.marks = {mark: limits for limits, mark in marks.items()}
        return self._adapters != before

    def _find_limits(self, adapter: DeployedAdapter) -> AdapterLimits | None:
        """Return None if no site would serve it."""
        base = self._versions.bases.find_base(adapter.version)
        if base is None or base.kind.engine not in ENGINES or not ENGINES[base.kind.engine].takes_adapters:
            return None
        if base.is_retired and base != self._surroundings.offered[base.name].version:
            return None
        own = adapter.deployment
        places = Deployment("", "", own.sites, own.tiers, own.regions, jurisdictions=own.jurisdictions)
        return AdapterLimits(places, adapter.version.residency, base.residency, base.kind.engine)

    def find_base(self, model: str) -> str:
        """Return the name of an adapter's base model, and any other name as it is."""
        return self._adapters[model][0].version.base_name if model in self._adapters else model

    def list_loadable(self, bases: Mapping[str, Loadable]) -> dict[str, Loadable]:
        """Return what a request can have loaded of each adapter."""
        places: dict[tuple[str, str], tuple[str, ...]] = {}
        found = {}
        for name, (adapter, mark) in self._adapters.items():
            base = adapter.version.base_name
            if (base, mark) not in places:
                places[base, mark] = self._surroundings.host_jurisdictions(base, (mark,))
            found[name] = Loadable(adapter.version.version, places[base, mark], bases[base].is_unplaced, mark=mark)
        return found

    def for_bases(self, counted: DemandCounted, now: float) -> tuple[DemandCounted, list[Verdict]]:
        """Return the rows as the machine takes them, and the verdicts that need no search."""
        if not self._adapters:
            return counted, []
        self._forget_before(now - AWAITED_S)
        rows, verdicts = [], list[Verdict]()
        for row in counted.rows:
            if row.model not in self._adapters:
                rows.append(row)
                continue
            adapter, mark = self._adapters[row.model]
            base_row = replace(row, model=adapter.version.base_name, label=with_mark(row.label, mark))
            if row.is_awaited or row.is_checked:
                holders = self._list_holders(base_row)
                if holders and not any(self._serves(site, adapter) for site in holders):
                    # A further copy of the base would not bring the adapter sooner, nor repair it.
                    verdicts += self._judge(row, adapter, holders)
                    base_row.is_awaited = base_row.is_checked = False
                else:
                    self._asked_at.setdefault((base_row.model, base_row.label), {})[row.model, row.label] = now
            rows.append(base_row)
        return replace(counted, rows=tuple(rows)), verdicts

    def for_adapters(self, verdict: Verdict) -> Iterator[Verdict]:
        """Yield a verdict on a base model for each adapter that has asked for it."""
        for model, label in self._asked_at.get((verdict.model, verdict.label), ()):
            yield replace(verdict, model=model, label=label)

    def _forget_before(self, since: float) -> None:
        for flow, asked_at in tuple(self._asked_at.items()):
            self._asked_at[flow] = {asker: at for asker, at in asked_at.items() if at >= since}
            if not self._asked_at[flow]:
                del self._asked_at[flow]

    def _list_holders(self, row: ModelCounts) -> list[SiteId]:
        holders = self._surroundings.holders(row.model)
        return sorted(site for site in holders if self._surroundings.allows(row.label, site))

    def _judge(self, row: ModelCounts, adapter: DeployedAdapter, holders: list[SiteId]) -> list[Verdict]:
        if all(self._refuses(site, adapter) for site in holders):
            name = self._surroundings.name_of(holders[0])
            return [
                NoHostFound(row.model, row.label, f"it is refused (atoll status at {name} says why)", is_final=True)
            ]
        return [HostFound(row.model, row.label)] if row.is_checked else []

    def _serves(self, site: SiteId, adapter: DeployedAdapter) -> bool:
        if site != self._surroundings.me:
            return not adapter.keys.isdisjoint(self._swim.members()[site].ready)
        items = self._site_models.items
        return any(key in items and items[key].stage == "ready" for key in adapter.keys)

    def _refuses(self, site: SiteId, adapter: DeployedAdapter) -> bool:
        key = model_key(adapter.version.name, adapter.version.version)
        if site != self._surroundings.me:
            return key in self._swim.members()[site].refused
        item = self._site_models.items.get(key)
        return key in self._versions.unloaded_adapters if item is None else item.stage == "refused" or item.is_stuck
