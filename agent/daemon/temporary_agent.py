"""The agent that ``atoll recover`` runs for a while: a drained member that serves nothing and fetches no blobs.

It finds, calls and is called by other sites as any agent does, so recovery needs no second way through NAT or proxies.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from agent.config.settings import SiteSettings
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.audit.feature import wire_audit
from agent.daemon.core.addresses import Addresses
from agent.daemon.core.feature import wire_core
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.mesh.feature import wire_mesh
from agent.daemon.startup import open_core
from agent.daemon.trust.feature import wire_trust
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy
from agent.logic.site.mesh.peer_candidate_addresses import HELLO_RETRY
from agent.logic.site.site_events_and_effects import DrainRequested, SyncRequested
from agent.wire.questions import CHALLENGE, NOTHING

T = TypeVar("T")
Renew = Callable[[Core, bytes], Awaitable[bytes]]

STRAGGLERS_S: Final = HELLO_RETRY.max_s + 15.0
"""Within this time, every running site has tried this machine's address again."""
PAUSE_S: Final = 1.0
SYNCED_MAX: Final = 3
"""Sites whose catalog and trust log are fetched explicitly. The others push what they have when they call."""


@dataclass(frozen=True, slots=True)
class SitePresence:
    """The names of the other sites."""

    answered: list[str]
    silent: list[str]


def run_temporarily(settings: SiteSettings, work: Callable[[Core], Awaitable[T]], renew: Renew | None = None) -> T:
    """Run the agent until ``work`` has ended. ``renew`` answers requests for certificates in the agent's place."""
    addresses = Addresses(settings)
    return asyncio.run(_run(settings, addresses, work, renew))


async def _run(
    settings: SiteSettings, addresses: Addresses, work: Callable[[Core], Awaitable[T]], renew: Renew | None
) -> T:
    async with Lifecycle() as lifecycle:
        core = await _start(settings, addresses, lifecycle, renew)
        working = asyncio.ensure_future(work(core))
        working.add_done_callback(lambda _: lifecycle.stop())
        await lifecycle.wait_for_stop()
        if working.done():
            return working.result()
        working.cancel()
        await asyncio.wait([working])
        raise AtollError("the recovery was interrupted", mend="run the same command again, which continues it")


async def _start(settings: SiteSettings, addresses: Addresses, lifecycle: Lifecycle, renew: Renew | None) -> Core:
    core, network, book, _ = await open_core(settings, None, addresses, lifecycle, b"")
    for listener in addresses.kept.values():  # applications must be refused at once, so that they try another site
        listener.close()
    core.effect_runner.fetches_blobs = False
    core.add(wire_core(core))
    trust = core.add(wire_trust(core, book))
    core.add(await wire_audit(core, lambda: trust.renewing.keys))
    answer_renewal = trust.renewing.answer if renew is None else partial(renew, core)
    mesh = await wire_mesh(core, network, trust.joining, answer_renewal, _refuse_enrolment, trust.certificate_checks)
    core.add(mesh)
    core.driver.start()
    core.driver.feed(DrainRequested(is_draining=True))
    trust.start(mesh.server, lambda: None)
    mesh.start()
    mesh.server.resume()
    await core.start_tasks()
    return core


async def _refuse_enrolment(_request: bytes, _address: str) -> bytes:
    raise Busy("this site is being recovered", mend="try again in a few minutes")


async def meet_fleet(core: Core, timeout_s: float, lost_name: str) -> SitePresence:
    """Wait up to ``timeout_s`` for a first site to answer, and then briefly for the others except ``lost_name``."""
    answered: set[str] = set()
    until = monotonic_s() + timeout_s
    while True:
        asked = await ask_fleet(
            sorted(_list_names(core) - answered - {lost_name}),
            lambda name: core.questions.ask(name, CHALLENGE, NOTHING),
            sites_max=None,
            wait_s=STRAGGLERS_S,
        )
        if asked.answers and not answered:
            until = monotonic_s() + min(timeout_s, STRAGGLERS_S)
            for name in list(asked.answers)[:SYNCED_MAX]:
                core.driver.feed(SyncRequested(core.questions.member(name).site))
        answered.update(asked.answers)
        await asyncio.sleep(PAUSE_S)
        silent = _list_names(core) - answered - {lost_name}
        is_complete = bool(answered) and not silent and not core.site.is_catching_up
        if is_complete or monotonic_s() >= until:
            return SitePresence(sorted(answered), sorted(silent))


def _list_names(core: Core) -> set[str]:
    reachable = (site for site in core.site.swim.members() if not core.site.planner.is_cut_off_by_residency(site))
    members = map(core.identities.get, reachable)
    expired = (identity for identity, _ in core.away())
    return {identity.claims.name for identity in (*members, *expired) if identity is not None}
