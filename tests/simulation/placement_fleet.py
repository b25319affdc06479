"""A small fleet for the tests of placement by demand, with invariants that read only the effects of its machines."""

import numpy as np

from agent.features.demand.logic.environment import ScalingSpec
from agent.features.demand.logic.events import EvictReplica, LoadReplica, Respond, Send
from agent.features.demand.logic.explanation import explain
from agent.simulation.placement.gateways import Batch
from agent.simulation.placement.topology import RTT_S_PER_KM, SiteSpec
from agent.simulation.placement.world import PlacementWorld
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.placement_messages import NoHostFound

MB = 10**6
GB = 10**9


def model(size_bytes=100 * MB, replicas_min=1, replicas_max=100, idle_s=3600.0):
    return ScalingSpec(replicas_min, replicas_max, idle_s, size_bytes, size_bytes)


def core(room_bytes=100 * GB, **options):
    return SiteSpec("core", "core", room_bytes, **options)


def hub(name="hub", room_bytes=10 * GB, rtt_s=0.038, **options):
    """``rtt_s``: to the core, with a sign for the direction."""
    return SiteSpec(name, "regional", room_bytes, (rtt_s / RTT_S_PER_KM, 0.0), **options)


def tower(name="tower", room_bytes=GB, rtt_s=0.038, **options):
    """A site 2 ms behind the hub with the same ``rtt_s``."""
    return SiteSpec(name, "edge", room_bytes, (rtt_s / RTT_S_PER_KM, 0.0), 0.002, **options)


class Fleet(PlacementWorld):
    """Poisson requests in steps of a second. The core begins with the models that have a ``replicas_min``."""

    def __init__(self, specs, seed=1, **terms):
        super().__init__(specs, terms, self._draw_requests, 1.0, seed)
        self.named = {site.spec.name: site for site in self.sites.values()}
        self.sent = []
        self.most_copies = dict.fromkeys(terms, 0)
        self._generator = np.random.default_rng(seed)
        self._streams = {name: {} for name in self.named}
        self.observers.append(self._check)
        for name, deployed in terms.items():
            if deployed.replicas_min:
                self.preload(self.named["core"], name)

    def ask(self, site_name, model_name, per_s, label=(), target_s=None):
        self._streams[site_name][model_name] = per_s, label, target_s

    def run(self, seconds):
        self.run_until(self.now + seconds)

    def copies(self, model_name):
        """The sites that have the model or fetch it."""
        return {name for name, site in self.named.items() if model_name in site.ready or model_name in site.arriving}

    def explain(self, site_name, model_name):
        site = self.named[site_name]
        return explain(site.machine, site, model_name, self.now)

    def _draw_requests(self, spec, _step):
        for name, (per_s, label, target_s) in self._streams[spec.name].items():
            yield Batch(name, int(self._generator.poisson(per_s)), label, target_s)

    def _check(self, site, effect):
        match effect:
            case LoadReplica(name):
                assert sum(self.terms[held].memory_bytes for held in (*site.ready, *site.arriving)) <= site.room_bytes
                assert name not in site.excluded | site.ready
                self.most_copies[name] = max(self.most_copies[name], len(self.copies(name)))
            case EvictReplica(name):
                assert name not in site.pinned
            case Send(receiver, message):
                self.sent.append((site.spec.name, site.name_of(receiver), message))
                check_wire_limits(message)
            case Respond(_, reply):
                check_wire_limits(reply)
            case NoHostFound():
                check_wire_limits(effect)


def check_wire_limits(message):
    assert unpack(type(message), pack(message)) == message
