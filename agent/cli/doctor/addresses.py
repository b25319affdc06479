"""Checks of a site's addresses, ports, seeds and proxy that work while the agent is down."""

import asyncio
import socket
from contextlib import suppress

from agent.cli.doctor.findings import Finding, fine, fine_if, not_measured, problem
from agent.cli.doctor.service import may_open_low_ports
from agent.cli.shared import port_conflicts
from agent.config.address_detection import LOOPBACK
from agent.config.announced_addresses import plan_addresses
from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.drivers.network.http_proxy import Proxy, ProxyRefused, authority
from agent.drivers.system.clock import monotonic_s
from agent.foundation.private_addresses import is_private

LOOK_UP_S = 10.0
"""Time for looking up all seeds; the rest are skipped. A name server that is down takes seconds for each."""
PROXY_S = 5.0
PROXY_SEEDS_MAX = 4
"""Seeds that the proxy is asked for, until one works."""


def address_finding(settings: SiteSettings) -> Finding:
    """What the site announces, and whether others can use it."""
    if not settings.network.inbound:
        return fine("none: [network] inbound = false")
    plan = plan_addresses(settings)
    own, resolved = plan.own(), plan.resolve()
    evidence = f"{own.host}: {own.why}"
    if plan.configured:
        named = (
            authority(address.host, address.port) + (f" ({resolved[address.host]})" if address.host in resolved else "")
            for address in plan.configured
        )
        evidence = f"{', '.join(named)}, from the settings; this machine has {own.host}"
    if own.is_followed and own.host == LOOPBACK:
        return fine(
            evidence,
            "no other site can reach this one now: check cable and address (ip addr), and discovery.deny_interfaces",
        )
    if plan.bound == "auto" and is_private(host := settings.listen.mesh_host):
        return fine(
            f"{evidence}, not {host}, so it listens at all its addresses",
            f"unless a router forwards {host} to this machine, correct [listen] mesh_host",
        )
    if unknown := [name for name in plan.names if name not in resolved]:
        return fine(
            f"{evidence}; {', '.join(unknown)} does not resolve here to an address that others can use",
            "correct [listen] announce or mesh_host, or add the name to your DNS",
        )
    if plan.only_private() and (settings.identity_dir / "issuer.key").exists():
        return fine(
            f"{evidence}; the address is private, so only sites in this network can join",
            "in a cloud or behind a forwarded port, set [listen] announce to the public name or address;"
            " if all sites share this network, to this address",
        )
    return fine(evidence)


def ports_finding(settings: SiteSettings, *, is_running: bool) -> Finding:
    """Whether the site can listen at its ports."""
    shown = ", ".join(map(str, port_conflicts.listened(settings)))
    if is_running:
        return fine(f"{shown}: held by the running agent")
    troubles = port_conflicts.troubles(settings, is_privileged=may_open_low_ports())
    return fine_if(not troubles, "; ".join(troubles) or f"{shown}: free", port_conflicts.MEND)


def seeds_finding(settings: SiteSettings) -> Finding:
    """Whether the names of other sites in the settings resolve. A proxy looks them up itself."""
    unknown, until = [], monotonic_s() + LOOK_UP_S
    network = settings.network
    exceptions = Proxy("", 0, no_proxy=network.no_proxy)
    skipped = 0
    for host, port in settings.seeds:
        if monotonic_s() >= until:
            skipped += 1
            continue
        try:
            if not (network.proxy and exceptions.is_for(host)):
                socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except OSError as error:
            unknown.append(f"{host} ({error.strerror or error})")
    if skipped and not unknown:
        return not_measured(f"{skipped} names were not looked up in {LOOK_UP_S:g} s", "check /etc/resolv.conf")
    if not unknown:
        return fine(f"{len(settings.seeds)} in the settings")
    return fine(
        f"these names do not resolve: {', '.join(unknown)}",
        "correct discovery.seeds, or this machine's name servers (/etc/resolv.conf)",
    )


def proxy_finding(settings: SiteSettings) -> Finding:
    """Whether the proxy opens a tunnel to a seed, and leaves TLS alone."""
    found = proxy_of(settings.network)
    assert found is not None, "the settings have one"
    try:
        socket.create_connection((found.host, found.port), PROXY_S).close()
    except OSError as error:
        return problem(str(found.unreachable(error)), "correct [network] proxy")
    places = [seed for seed in settings.seeds if found.is_for(seed[0])][:PROXY_SEEDS_MAX]
    if not places:
        return not_measured(f"{found} accepts connections; [discovery] has no seed to ask it for")
    troubles = []
    for host, port in places:
        try:
            with found.connect(host, port, PROXY_S) as tunnel:
                _require_site(tunnel, host, [host for host, _ in places])
        except ProxyRefused as error:
            troubles.append(str(error))
        except OSError as error:
            why = error.strerror or "no response in time"
            troubles.append(f"the proxy {found} does not reach {authority(host, port)}: {why}")
        else:
            return fine(f"{found} leads to {authority(host, port)}")
    return problem("; ".join(troubles), "mend that; restart the agent after a change of [network] or the password")


def _require_site(tunnel: socket.socket, host: str, hosts: list[str]) -> None:
    from agent.drivers.network import intercepted_tls  # noqa: PLC0415 - cryptography, if it is installed

    with suppress(TimeoutError):
        probing = intercepted_tls.probe_issuer(tunnel, host)
        if issuer := asyncio.run(asyncio.wait_for(probing, PROXY_S)):
            raise intercepted_tls.interception(issuer, hosts)
