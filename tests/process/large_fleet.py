"""One real site machine with thousands of members that exist only as records, and the daemon's real views of it.

Nothing is sent: questions to members are answered here and counted.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from simulated_sites import KINDS, PLACES, REGIONS

from agent.daemon.core.reachability import obstacles
from agent.daemon.mesh.members import AdminMembers
from agent.daemon.mesh.network_status import AdminNetwork
from agent.daemon.models.cluster_request_stats import ClusterModelRequests
from agent.daemon.models.loading import AdminModels
from agent.daemon.models.rollout_status import AdminRollouts
from agent.daemon.upgrades.status import AdminUpgrade
from agent.features.web_ui.daemon.page import models, sites, upgrades
from agent.features.web_ui.daemon.page.model_views import PageModels
from agent.features.web_ui.daemon.page.sites import SiteReports, SiteViews
from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import in_order, rollout_id
from agent.logic.identity.certificates import issue_site, site_id
from agent.logic.site.site_events_and_effects import CallReceived
from agent.logic.upgrades.release_rollout import release_id
from agent.wire.catalog_documents import Release, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import (
    STATEMENTS,
    CertificateChain,
    Endpoint,
    Feature,
    RolloutProgress,
    Served,
    Signed,
    SiteRecord,
    Stage,
)
from agent.wire.mesh_calls import Introduction, Push
from tests.unit.logic.identity.cluster_of_keys import NOW
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

MODELS = 20
ROLLOUT = replace(deployment("2", "model-0"), rollout=Rollout("1", 1))
RELEASE = Release("release", "atoll", "0.2.0", (), (), Rollout(attempt=1))
SLOW = 3
"""Sites of the first wave that have not passed, although the second has begun."""


class LargeFleet:
    """Members are named ``shop-paris-17``; all serve ``MODELS`` models, and one in a hundred is drained."""

    def __init__(self, count: int) -> None:
        self._world, self._random = World(1), Random(2)
        self.site = site = self._world.add().site
        self.asked = Counter[str]()
        """Questions by the member's name."""
        keys = {site_id((key := self._key()).public_key()): key for _ in range(count - 1)}
        trials = self._trials(keys)
        news = [self._member(at, keys[member_id], trials[member_id]) for at, member_id in enumerate(keys)]
        site.step(CallReceived(0, site.me, Push(tuple(news), ())), self._world.now)
        versions = [model("1", f"model-{number}") for number in range(MODELS)]
        self._world.submit(self._world.nodes[0], *versions, model("2", "model-0"), ROLLOUT, RELEASE)
        stub: Any = SimpleNamespace(
            site=site,
            traffic=None,
            view=SimpleNamespace(hurry=list),
            homes=SimpleNamespace(homes=(), guests=(), guest_hosts={}),
            register=lambda *_, **__: None,
            ask=self._ask,
            list_offline=list,
            obstacles=lambda only: obstacles(site, None, self._world.now, only),
        )
        self.members = AdminMembers(site, AdminNetwork(site, stub), None, list, stub.obstacles)
        self.models = AdminModels(stub, stub, stub)
        self.rollouts, self.upgrade = AdminRollouts(site), AdminUpgrade(site)
        self.page_models = PageModels(site, self.models, self.rollouts, ClusterModelRequests(site, stub, stub))

    def views(self, reports: SiteReports) -> SiteViews:
        """The sites as the page gets them."""
        return SiteViews(self.members, lambda _: {}, reports, lambda: PLACES)

    def routes(self, reports: SiteReports) -> list[web.RouteDef]:
        """What the page asks about sites, models and upgrades."""
        views = self.views(reports)
        return [*sites.routes(views), *upgrades.routes(self.upgrade.upgrade, views), *models.routes(self.page_models)]

    async def report(self, name: str) -> dict[str, Any]:
        """A member's report, with another temperature each time."""
        await self._ask(name)
        return {
            "version": "0.1.0",
            "state": "ready",
            "reasons": [],
            "uptime_s": 60.0,
            "models": [],
            "power_w": 12.0,
            "temperature_c": self._random.uniform(40, 60),
        }

    async def _ask(self, name: str, *_: object) -> dict[str, Any]:
        self.asked[name] += 1
        await asyncio.sleep(0.002)
        return {"models": {"model-0:1": {"requests": 300, "errors": 0, "p99_ms": 20.0}}}

    def _key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self._random.randbytes(32))

    def _trials(self, members: dict[SiteId, Any]) -> dict[SiteId, list[RolloutProgress]]:
        found: dict[SiteId, list[RolloutProgress]] = {member: [] for member in members}
        for id_, version in ((rollout_id(ROLLOUT), "model-0:2"), (release_id(RELEASE), "0.2.0")):
            for place, member in enumerate(in_order(version, members)):
                stage = Stage.TRYING if place < len(members) // 5 else Stage.WAITING
                stage = Stage.PASSED if SLOW <= place < len(members) // 10 else stage
                found[member].append(RolloutProgress(id_, stage, is_up=True))
        return found

    def _member(self, number: int, key: Ed25519PrivateKey, trials: list[RolloutProgress]) -> Introduction:
        issuer, region = self._world.keys.issuer, list(REGIONS)[number % len(REGIONS)]
        claims = replace(
            self.site.identity.claims,
            name=f"{KINDS[number % 4]}-{region}-{number}",
            region=region,
            jurisdiction=REGIONS[region][0],
        )
        record = SiteRecord(
            site_id(key.public_key()),
            1 << 32,
            1,
            1 << 32,
            "draining" if number % 100 == 99 else "alive",
            Endpoint(f"198.18.{number >> 8}.{number & 255}", 7411, 7412),
            0.0,
            1.0,
            tuple(Served(model_key(f"model-{index}", "1"), 900 + number) for index in range(MODELS)),
            bytes(8),
            trials=tuple(trials),
            features=int(Feature.ONE_PORT | Feature.RELAY),
        )
        body = STATEMENTS.pack(record)
        passport = CertificateChain((issue_site(issuer, key.public_key(), claims, NOW), issuer.certificate))
        return Introduction(passport, Signed(body, key.sign(body)))
