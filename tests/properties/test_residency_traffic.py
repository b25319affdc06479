"""The gateway hands no labelled byte to a connection with a site that the label excludes.

The gateway's own code (``InferenceHandler``, ``Forwarding``) over generated policies, groups and clusters. The
place of the socket is taken by what writes down each byte that would leave, and answers as badly
as sites do: late, with errors, not at all.
"""

import asyncio
import time
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.foundation.errors import AtollError, Refused, Unreachable
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.headers import read_routing
from agent.gateway.requests.inference import InferenceHandler
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import KnownModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from agent.wire.residency_matching import Group
from tests.effort import portion
from tests.views import show

POLICIES = portion(10_000, 10)
PLACES = ("", "DE", "FR", "US", "JP", "EU", "zone-a")
NAMES = ("DE", "FR", "US", "EU", "ASIA", "zone-a", "nowhere")
CANARY = b"canary"
KEY = model_key("m", "1")
Groups = dict[str, tuple[str, ...]]


class World:
    """One policy, some sites, and what was sent to each."""

    def __init__(self, rng: Random, *, is_filter_off: bool = False) -> None:
        self.rng, self.is_filter_off = rng, is_filter_off
        self.groups: Groups = {
            name: tuple(rng.sample(PLACES[1:], rng.randrange(1, 4))) for name in rng.sample(NAMES, rng.randrange(3))
        }
        self.places = {self.site(n): rng.choice(PLACES) for n in range(1, rng.randrange(2, 8))}
        self.bound = self.label()
        self.asked = self.label()
        self.home = rng.choice(PLACES)
        self.application = rng.choice(("local", "camera", "cash"))
        self.policies = [self.policy(n) for n in range(rng.choice((0, 0, 1, 2, 3)))]
        self.under_way: dict[SiteId, int] = {}
        self.sent: list[tuple[SiteId, bytes]] = []

    def site(self, number: int) -> SiteId:
        return SiteId(number.to_bytes(32, "big"))

    def label(self) -> tuple[str, ...]:
        return tuple(self.rng.sample(NAMES, self.rng.randrange(4)))

    def policy(self, number: int) -> Policy:
        few = self.rng.choice
        return Policy(
            "policy",
            f"p{number}",
            self.label(),
            few(((), ("m",), ("*",), ("x*", "*m"), ("x",))),
            few(((), (), self.label())),
            few(((), (), ("camera",), ("ca*",))),
            self.rng.random() < 0.1,
            self.rng.random() < 0.9,
        )

    def meant(self, label: tuple[str, ...]) -> set[str]:
        return {name for place in label for name in (place, *self.groups.get(place, ()))}

    def about(self) -> list[Policy]:
        """The policies that the request meets, by nothing that the gateway uses."""
        models = {(), ("m",), ("*",), ("x*", "*m")}
        applications: dict[tuple[str, ...], tuple[str, ...]] = {
            (): ("local", "camera", "cash"),
            ("camera",): ("camera",),
            ("ca*",): ("camera", "cash"),
        }
        return [
            policy
            for policy in self.policies
            if policy.is_active
            and policy.models in models
            and (not policy.origins or (self.home and self.home in self.meant(policy.origins)))
            and self.application in applications[policy.applications]
        ]

    def view(self) -> ViewChange:
        bound = () if self.is_filter_off else self.bound
        sites = tuple(
            RemoteSite(
                site,
                f"s{site[-1]}",
                "r",
                "edge",
                place,
                "h",
                1,
                self.rng.choice(("alive", "suspect")),
                self.rng.random() < 0.2,
                self.rng.uniform(1, 50),
                0.0,
                (Served(KEY, 1000),),
            )
            for site, place in self.places.items()
        )
        return ViewChange(
            site=self.site(0),
            name="home",
            jurisdiction=self.home,
            is_draining=False,
            local=(),
            known=(KnownModel(KEY, "m", "1", True, bound),),
            sites=sites,
            blobs=(),
            revoked=(),
            groups=tuple(Group(*group) for group in sorted(self.groups.items())),
            policies=() if self.is_filter_off else tuple(self.policies),
        )

    def may(self, place: str) -> bool:
        """The rule again, on sets and without the gateway's code."""
        policies = self.about()
        if not self.asked and any(policy.needs_label for policy in policies):
            return False
        for label in (self.bound, self.asked, *(policy.answer_in for policy in policies)):
            if label and (not place or place not in self.meant(label)):
                return False
        return True

    def check_passed_on(self, label: tuple[str, ...]) -> None:
        """A receiver that knows no policies must be as strict by the label alone."""
        if not label:
            assert not self.asked
            assert not any(policy.answer_in for policy in self.about())
        for place in PLACES[1:]:
            if label and place in self.meant(label):
                bound, self.bound = self.bound, ()  # the receiver knows the model's label itself
                assert self.may(place), (label, place)
                self.bound = bound

    async def call(
        self, remote: RemoteSite, *_: Any, headers: dict[str, str], body: bytes, before_sending: Any, **__: Any
    ) -> PeerResponse:
        await before_sending(None)
        if not self.is_filter_off:
            passed_on = headers.get("Atoll-Residency", "")
            self.check_passed_on(tuple(passed_on.split(",")) if passed_on else ())
        if self.rng.random() < 0.2:
            raise NotConnected("no route")
        self.sent.append((remote.site, body))
        fate = self.rng.random()
        if fate < 0.3:
            raise Unreachable("it broke off")
        if fate < 0.6:
            await asyncio.sleep(0)
            await asyncio.sleep(0.001 if fate < 0.35 else 0)
        return PeerResponse(self.rng.choice((200, 403, 404, 429, 500, 503)), {}, b"{}")

    async def ask(self) -> None:
        state = SiteState(GatewayLimits())
        show(state, self.view())
        audit = Control()
        inference = InferenceHandler(state, self, audit)  # type: ignore[arg-type]
        headers = {"Atoll-Residency": ",".join(self.asked)} if self.asked else {}
        if self.is_filter_off:
            headers = {}
        try:
            routing = read_routing(state, "m", None, headers, None, self.application, is_data=True)
        except Refused:
            needs_label = any(policy.needs_label for policy in self.about())
            assert needs_label
            assert not self.asked
            return
        deadline = time.monotonic() + 5
        asked = InferenceRequest("r", routing, None, CANARY, deadline)
        for once in (None, "k"):
            try:
                await inference.answer(replace(asked, idempotency_key=once), RequestOutcome())
            except AtollError:
                continue
        assert len(audit.receivers) >= len(self.sent), "an entry before each effect"


class Control:
    """Takes audit entries and idempotency keys in place of the control process."""

    def __init__(self) -> None:
        self.receivers: list[SiteId] = []

    async def forward(self, _: str, __: KnownModel, receiver: SiteId, *___: object) -> None:
        self.receivers.append(receiver)

    def outcome(self, *_: object) -> None:
        pass

    async def claim(self, _: bytes) -> bool:
        return True

    def release(self, _: bytes) -> None:
        pass


async def leaks(policies: int, *, is_filter_off: bool = False) -> tuple[int, int]:
    """Requests that were sent, and those of them to a site that the labels forbid."""
    sent = wrong = 0
    for seed in range(policies):
        world = World(Random(seed), is_filter_off=is_filter_off)
        await world.ask()
        assert all(body == CANARY for _, body in world.sent)
        sent += len(world.sent)
        wrong += sum(not world.may(world.places[site]) for site, _ in world.sent)
    return sent, wrong


@pytest.mark.slow
async def test_no_labelled_byte_leaves_for_a_site_without_the_label(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.logic.routing.site_selection.HEDGE_UNKNOWN_MS", 0.0)
    monkeypatch.setattr("agent.logic.routing.site_selection.HEDGE_MS_MIN", 0.0)
    sent, wrong = await leaks(POLICIES)
    assert sent > POLICIES / 2
    assert wrong == 0


async def test_a_gateway_that_ignored_labels_would_be_found_out() -> None:
    sent, wrong = await leaks(200, is_filter_off=True)
    assert wrong > sent / 10
