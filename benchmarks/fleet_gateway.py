"""What the gateway costs in a fleet: one routing decision, the longest stall of its loop, and one change of a member.

Run: python benchmarks/fleet_gateway.py SITES [MODELS_OF_A_SITE [VERSIONS [BLOBS]]]

``make bench-fleet`` calls ``measure``.

A real ``Site`` with synthetic members sends its view through the real channel to the real gateway, in a process of its
own. Then every member changes at once, and the lists of models and the metrics are read over HTTP. All times are CPU
time, so other work on the machine hardly counts. A stall is the CPU time between two ticks of a timer that is due every
millisecond.
"""

import asyncio
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import aiohttp
import harness

from agent.daemon.models.view_sending import ViewSender
from agent.drivers.processes.process_channel import Channel
from agent.foundation.ids import Digest, SiteId
from agent.gateway import __main__ as gateway
from agent.gateway.core.metrics import MODELS_MAX
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.logic.site.site_events_and_effects import CallReceived, GatewayChanged
from agent.wire import gateway_control_messages as messages
from agent.wire.gateway_settings import GatewayLimits, GatewaySettings
from agent.wire.membership_records import STATEMENTS, Endpoint, Served, Signed, SiteRecord
from agent.wire.mesh_calls import Introduction, Push
from agent.wire.worker_messages import LivenessCheck, Pong

PLACES = ("DE", "FR", "US", "JP", "BR")
DECISIONS, CHANGES = 1000, 20
TICK_S = 0.001
LISTS = (("GET", "/metrics"), ("GET", "/v1/models"), ("GET", "/v2/models/stats"), ("POST", "/v2/repository/index"))


class Fleet:
    """One site, and members that exist only as signed records."""

    def __init__(self, sites: int, models: int, versions: int, blobs: int) -> None:
        # imported here, so that the gateway's process has only what a real one has
        from tests.unit.logic.site.sites_of_one_cluster import World, model

        self.world, self._rng, self._models = World(), Random(sites), models
        node = self.world.add()
        self.site = node.site
        self.world.submit(node, *(model("1", f"m{number}") for number in range(versions)))
        self.site.labels.update((Digest(number.to_bytes(32)), ("DE",)) for number in range(blobs))
        self._members = [self._member(f"shop-{number}") for number in range(sites - 1)]
        self._sequence = 1 << 32
        # nobody probes them, so their round trips are drawn
        trips_s = {member.site: self._rng.uniform(0.002, 0.3) for member in self._members}
        self.site.swim.distance_s = trips_s.get
        self.announce(range(sites - 1))

    def _member(self, name: str) -> Any:
        keys = self.world.keys
        member = keys.site(name)
        claims = replace(member.claims, jurisdiction=self._rng.choice(PLACES))
        return replace(member, passport=keys.certified(member, claims))

    def records(self, numbers: range) -> tuple[Introduction, ...]:
        """Have members sign a record with new run times."""
        self._sequence += 1
        keys = sorted(messages.model_key(f"m{number}", "1") for number in range(self._models))
        introductions = []
        for number in numbers:
            member, service_us = self._members[number], self._rng.randrange(5_000, 50_000)
            record = SiteRecord(
                member.site,
                self._sequence,
                1,
                1 << 32,
                "alive",
                Endpoint(f"127.1.{number >> 8}.{number & 255}", 7411, 7412),
                0.0,
                1.0,
                tuple(Served(key, service_us) for key in keys),
                bytes(8),
                b"",
                bytes(8),
            )
            body = STATEMENTS.pack(record)
            signed = Signed(body, member.private.sign(body))
            introductions.append(Introduction(member.passport, signed))
        return tuple(introductions)

    def announce(self, numbers: range) -> list[SiteId | None]:
        """Give the site new records; return what the gateway is to be told of."""
        push = CallReceived(1, self.site.me, Push(self.records(numbers), ()))
        effects = self.site.step(push, self.world.now)
        return [effect.member for effect in effects if isinstance(effect, GatewayChanged)]


def measure(sites: int, models: int = 8, versions: int = 500, blobs: int = 2000) -> dict[str, float]:
    """Return milliseconds of CPU time.

    ``decision_ms``: median; ``decision_after_change_ms``: the same for the first one after a change of the view.
    ``stall_ms``: the longest. ``change_ms``: median in the control process, for one member.
    """
    return asyncio.run(_control(Fleet(sites, models, versions, blobs), sites))


async def _control(fleet: Fleet, sites: int) -> dict[str, float]:
    from serving_site import found

    near, far = socket.socketpair()
    with TemporaryDirectory() as folder, far:
        keys = found(Path(folder) / "identity")
        child = await asyncio.create_subprocess_exec(
            sys.executable,
            __file__,
            f"--channel-fd={far.fileno()}",
            pass_fds=[far.fileno()],
            stdout=asyncio.subprocess.PIPE,
            cwd=harness.ROOT,
        )
        far.close()
        channel = Channel(near)
        settings = GatewaySettings(str(keys.directory), folder, GatewayLimits(is_token_required=False))
        channel.post(messages.TO_GATEWAY.pack(settings))
        try:
            change_ms = await _drive(fleet, sites, channel)
        finally:
            channel.close()
            printed, _ = await child.communicate()
    return {**json.loads(printed), "change_ms": change_ms}


async def _drive(fleet: Fleet, sites: int, channel: Channel) -> float:
    sent = asyncio.Event()

    async def send(packed: bytes) -> bool:
        await channel.send(packed)
        sent.set()
        return True

    async def received(kind: type) -> Any:
        while (frame := await channel.receive()) is not None:
            if isinstance(message := messages.FROM_GATEWAY.unpack(frame[0]), kind):
                return message
        raise SystemExit("the gateway has ended")

    port = (await received(messages.GatewayReady)).http_port
    await channel.send(messages.TO_GATEWAY.pack(messages.Applications(1, ())))
    sender = ViewSender(ViewChanges(fleet.site), send, asyncio.create_task)
    await sender.flush()
    await received(messages.ViewInUse)
    for member in fleet.announce(range(sites - 1)):
        sender.changed(member)
    await sender.flush()
    times_s = []
    for number in range(CHANGES):
        changed = fleet.announce(range(number % (sites - 1), number % (sites - 1) + 1))
        sent.clear()
        began = time.thread_time()
        for member in changed:
            sender.changed(member)
        sender.hurry()
        await asyncio.wait([asyncio.create_task(sent.wait())], timeout=0.1)
        times_s.append(time.thread_time() - began)
    await channel.send(messages.TO_GATEWAY.pack(LivenessCheck()))
    await received(Pong)
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for method, path in LISTS:
            async with session.request(method, f"http://127.0.0.1:{port}{path}") as response:
                await response.read()
    return round(statistics.median(times_s) * 1000, 3)


def _median_ms(prepare: Callable[[int], object], work: Callable[[int], object]) -> float:
    times_s = []
    for number in range(DECISIONS):
        prepare(number)
        began = time.thread_time()
        assert work(number)
        times_s.append(time.thread_time() - began)
    return round(statistics.median(times_s) * 1000, 4)


def _decisions(state: SiteState) -> dict[str, float]:
    """Route requests, half of them with a label, while all candidates have reported a load."""
    router, view = state.router, state.view
    model, some = resolve(view, "m0", None), next(iter(view.sites.values()))
    requests = RoutingRequest(model), RoutingRequest(model, ("JP", some.jurisdiction))
    unchanged = messages.ViewChange(view.site, view.name, view.jurisdiction, is_draining=False)

    def decide(number: int) -> object:
        return router.candidates(requests[number % 2], {}, 0.0)

    for request in requests:
        for candidate, _ in router.candidates(request, {}, 0.0):
            router.latency.load_reported(candidate.site, 0.125, 0, 0.0)
    return {
        "decision_ms": _median_ms(int, decide),
        "decision_after_change_ms": _median_ms(lambda _: router.apply(replace(unchanged, sites=(some,)), 0.0), decide),
    }


def _gateway() -> None:
    """Run the gateway until the channel ends, and print its figures."""
    longest_s, serve = 0.0, gateway.ControlChannel.serve

    def tick(before_s: float) -> None:
        nonlocal longest_s
        now_s = time.thread_time()
        longest_s = max(longest_s, now_s - before_s)
        asyncio.get_running_loop().call_later(TICK_S, tick, now_s)

    async def watched(control: Any) -> None:
        state = control._state  # noqa: SLF001
        for number in range(MODELS_MAX):
            state.metrics.of(f"m{number}", "1")
        tick(time.thread_time())
        await serve(control)
        stall_ms = round(longest_s * 1000, 2)
        print(json.dumps({**_decisions(state), "stall_ms": stall_ms}))

    with patch.object(gateway.ControlChannel, "serve", watched):
        gateway.main()


if __name__ == "__main__":
    if sys.argv[1].startswith("--channel-fd"):
        _gateway()
    else:
        print(json.dumps(measure(*map(int, sys.argv[1:]))))
