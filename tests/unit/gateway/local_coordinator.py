"""Connects the limits of gateways to a real coordinator in the same process."""

import asyncio
from functools import partial

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.logic.limits.coordinator import Coordinator
from agent.features.applications.logic.limits.terms import read_limits, read_zone
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import ReportsRequest


def connect_coordinator(*gateways):
    coordinator = Coordinator()
    entries = gateways[0].entries
    limits = {name: read_limits(entry) for name, entry in entries.items()}
    coordinator.configure(limits, {name: read_zone(entry) for name, entry in entries.items()}, entries)
    loop = asyncio.get_running_loop()

    def answer(site, reports):
        if not loop.is_running():  # a fixture closes the gateway
            return
        loop.call_soon(gateways[site].receive, coordinator.answer(site, reports, monotonic_s(), wall_s()))
        for other, applications in coordinator.take_outdated().items():
            loop.call_soon(gateways[other].receive, ReportsRequest(tuple(applications)))

    for site, gateway in enumerate(gateways):
        gateway.post = partial(answer, site)


async def admit(limits, application, model):
    permit = limits.admit(application, model)
    await limits.wait_for_slot(permit, NEVER)
    return permit
