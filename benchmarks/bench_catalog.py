"""How soon a change of the catalog reaches twenty sites and a returning site, and how soon a lost replica is replaced.

Run: make bench-catalog     (or: python benchmarks/bench_catalog.py [--sites 20] [--quick])
Needs root (a network namespace) and nftables.

The twenty sites are those of ``bench_mesh``: real control processes (keys, TLS, SQLite with fsync) without
gateway and model worker, on loopback in a network namespace of their own. The replicas are at four complete
sites (``tests/process/daemon_cluster.py``).
"""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import harness
from mesh_agents import Atoll, make_identities
from mesh_cluster import AtollWorld, set_up_network
from mesh_scenarios import running
from report import Row, publish, row, show

from agent.cli.shared.catalog_document_submission import submit_bodies
from agent.cli.shared.client import AdminClient
from agent.drivers.system.keystore import load_admin
from agent.wire.catalog_documents import Body, Deployment

IN_NAMESPACE = "ATOLL_BENCH_CATALOG_NAMESPACE"
AWAY_DOCUMENTS = 5000
AWAY_SITES = 3
PER_REQUEST = 64
LIMIT_S = 120.0


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--sites", type=int, default=20)
    parser.add_argument("--quick", action="store_true", help="fewer changes; prints only")
    asked = parser.parse_args()
    if os.environ.get(IN_NAMESPACE) != "1":
        os.environ[IN_NAMESPACE] = "1"
        return subprocess.run(["unshare", "-n", sys.executable, *sys.argv], env=os.environ, check=False).returncode
    rows = asyncio.run(_mesh(asked.sites, is_quick=asked.quick))
    rows += _replicas(1 if asked.quick else 3)
    if asked.quick:
        show(rows)
    else:
        publish("catalog", {"": rows})
    return 0


# --- twenty sites ----------------------------------------------------------------------------------
async def _mesh(sites: int, *, is_quick: bool) -> list[Row]:
    set_up_network()
    with tempfile.TemporaryDirectory(prefix="atoll-catalog-") as folder:
        identities = Path(folder) / "identities"
        identities.mkdir()
        make_identities(identities, sites)
        async with running(AtollWorld(sites, identities)) as world:
            await world.joined()
            for agent in world.agents:
                agent.watch()
            await asyncio.sleep(2.0)
            changed = [await _change(world, number) for number in range(3 if is_quick else 12)]
        # A returning site syncs with a few others; more sites would only measure the CPU.
        count = 500 if is_quick else AWAY_DOCUMENTS
        async with running(AtollWorld(AWAY_SITES, identities)) as world:
            await world.joined()
            for agent in world.agents:
                agent.watch()
            spread_s, up_s, return_s = await _away(world, count)
    return [
        row(f"one change, from its signature to all of {sites} sites", changed, "s", 2.0),
        row(f"one change, slowest of {len(changed)}", changed, "s", 2.0, of=max),
        row(f"{count} documents, from the first signature to another site", spread_s, "s"),
        row(f"return after {count} missed changes: from ready to up to date", return_s, "s", 5.0),
        row(f"return after {count} missed changes: from process start to up to date", up_s, "s"),
    ]


async def _submit(agent: Atoll, bodies: Sequence[Body]) -> None:
    client = AdminClient(agent.folder / "run" / "agent.sock")
    signer = load_admin(agent.folder / "identity" / "admin.key")
    for first in range(0, len(bodies), PER_REQUEST):
        await asyncio.to_thread(submit_bodies, client, signer, bodies[first : first + PER_REQUEST])


async def _equal(world: AtollWorld, agents: Sequence[Atoll], was: str) -> float:
    """When all ``agents`` have the same catalog and the first one's digest is no longer ``was``."""
    at = await world.until(lambda: agents[0].catalog != was and len({site.catalog for site in agents}) == 1, LIMIT_S)
    if at is None:
        raise RuntimeError(f"not equal after {LIMIT_S} s: {[site.catalog for site in agents]}")
    return at


async def _change(world: AtollWorld, number: int) -> float:
    """Seconds until a changed deployment is everywhere; begins at varying points of the gossip period."""
    await asyncio.sleep(0.7 + 0.13 * number)
    was, began = world.agents[0].catalog, time.monotonic()
    await _submit(world.agents[0], [Deployment("m", f"{number}", ("elsewhere",))])
    return await _equal(world, world.agents, was) - began


async def _away(world: AtollWorld, count: int) -> tuple[float, float, float]:
    """Kill a site, change ``count`` documents, start it again.

    Returns:
        Seconds for the changes to spread to the others, from start to equal, and from ready to equal.
    """
    *rest, victim = world.agents
    bodies = [Deployment(f"d{number}", "1", ("elsewhere",)) for number in range(count)]
    victim.signal(signal.SIGKILL)
    await victim.gone()
    victim.catalog = ""
    began = time.monotonic()
    await _submit(rest[0], bodies)
    spread_s = await _equal(world, rest, "") - began
    await asyncio.sleep(5.0)  # until it is dead to all and traffic has settled
    began = time.monotonic()
    await victim.start()
    if (ready_at := await world.until(lambda: victim.is_up, LIMIT_S)) is None:
        raise RuntimeError("the site did not start again:\n" + "\n".join(victim.tail[-20:]))
    victim.watch()
    at = await _equal(world, [rest[0], victim], "")
    return spread_s, at - began, max(0.0, at - ready_at)


# --- replicas --------------------------------------------------------------------------------------
def _replicas(times: int) -> list[Row]:
    """Kill a site that holds one of two replicas; another takes it over."""
    from daemon_cluster import Daemon, admit, found, running, scratch, wait_for
    from serving_site import MAGIKA

    def holders(sites: list[Daemon], model: str) -> set[str]:
        return {
            site.name
            for site in sites
            for row in site.get("/1/status")["models"]
            if (row["name"], row["state"]) == (model, "ready")
        }

    def is_dead(site: Daemon, name: str) -> bool:
        rows = site.get("/1/members")["members"]
        return any((row["name"], row["status"]) == (name, "dead") for row in rows)

    after_kill, after_death = [], []
    with scratch() as folder:
        berlin = found(folder, "berlin")
        with running(berlin):
            berlin.start().wait_ready()
            others = [admit(berlin, name) for name in ("munich", "hamburg", "bremen")]
            with running(*others):
                everybody = [berlin, *others]
                for site in others:
                    site.start()
                for number in range(times):
                    wait_for(lambda: all(len(s.alive()) == 4 for s in everybody), 40, "met")
                    name = f"m{number}"
                    berlin.cli(
                        "model", "push", str(MAGIKA), "--name", name, "--version", "1", "--replicas", "2", "--no-wait"
                    )
                    wait_for(lambda: len(holders(everybody, name)) == 2, 30, "two serve")  # noqa: B023 - called here
                    held = holders(everybody, name) - {"berlin"}
                    lost = next(site for site in others if site.name in held)
                    left = [site for site in everybody if site is not lost]
                    lost.kill()
                    began = time.monotonic()
                    wait_for(lambda: is_dead(berlin, lost.name), 30, "dead")  # noqa: B023 - as above
                    dead_at = time.monotonic()
                    wait_for(lambda: len(holders(left, name)) == 2, 60, "two again")  # noqa: B023 - as above
                    after_kill.append(time.monotonic() - began)
                    after_death.append(time.monotonic() - dead_at)
                    lost.start().wait_ready()
    return [
        row("holder of a replica killed: from its declared death to a new replica", after_death, "s", 10.0),
        row("holder of a replica killed: from the kill to a new replica", after_kill, "s"),
    ]


if __name__ == "__main__":
    sys.exit(main())
