"""Site machines with an engine, a base model and its adapters."""

from dataclasses import replace

from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.site.site_events_and_effects import BlobStored, FetchBlob
from agent.wire.model_kinds import ADAPTER, FOLDER_KINDS
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

WITH_ENGINE = SiteResources(engines=frozenset({"vllm"}))
WITHOUT_ADAPTERS = replace(WITH_ENGINE, engines_without_adapters=frozenset({"vllm"}))


def base(version="b1", **fields):
    return replace(model(version, "base").as_kind(FOLDER_KINDS["vllm"]), **fields)


def adapter(version="a1", name="tuned", of="base:b1", **fields):
    return replace(model(version, name).as_kind(ADAPTER), base=of, **fields)


def base_at(*numbers, version="b1", **fields):
    return replace(deployment(version, "base", tuple(f"site-{number}" for number in numbers)), **fields)


EVERYWHERE = deployment("a1", "tuned")


class Fleet(World):
    """Every download succeeds, unless it is of a file in ``slow``."""

    def __init__(self, *abilities):
        super().__init__()
        self.slow = set()
        for one in abilities:
            self.meet(self.add(abilities=one), self.nodes[0])
        self.run(3)

    def _carry_out(self, node, effect):
        if not isinstance(effect, FetchBlob):
            super()._carry_out(node, effect)
        elif effect.digest not in self.slow:
            self._queue.append((node, BlobStored(effect.digest)))

    def publish(self, *bodies, wait_s=5):
        assert not any(self.submit(self.nodes[0], *bodies))
        self.run(wait_s)

    def stages(self, version):
        return [node.stage(version) for node in sorted(self.nodes, key=lambda node: node.number)]
