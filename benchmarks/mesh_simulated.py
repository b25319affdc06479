"""Membership at scale: 1,000 simulated sites in one process, and the memory of 5,000 members at a real site.

Run: python benchmarks/mesh_simulated.py        (``bench_mesh`` calls ``measure``)

Each part runs in a process of its own, so that its memory does not affect the others. Virtual times and bytes are
exact: one seed gives one trace. CPU seconds are noisy.
"""

import gc
import json
import statistics
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import harness
from report import Row, publish, row

SITES = 1000
SECONDS = 300.0
SEED = 5
GOAL_S, WAIT_S = 30.0, 60.0
"""Until views are equal. The wait is longer, so that a missed goal has a figure."""
CUT_FOR_S = 20.0
SPEED = 5.0
IDLE_BYTES_PER_S = 250.0
IDLE_SIZES = (20, 100, 1000)
QUIET_AFTER_S, IDLE_FOR_S = 120.0, 30.0
"""Gossip about the start has ended by then, and coordinates are stable."""
MEMBERS = 5000
MEMBER_BYTES = 3000.0
"""Adds 15 MB to the control process at 5,000 members."""
NOW = datetime(2026, 5, 1, 12, 0, tzinfo=UTC)


def measure() -> list[Row]:
    """All rows."""
    whole, memory = _part("thousand"), _part("memory")
    idle = _part("idle")
    rows = [
        row(f"{SITES} simulated sites join at once: views equal", whole["join_s"], "s", GOAL_S),
        row("a tenth vanish: views equal", whole["kill_s"], "s", GOAL_S),
        row("a tenth cut off for 20 s: views equal after the heal", whole["heal_s"], "s", GOAL_S),
        row("wrong deaths, those across the cut excluded", whole["false_deaths"], "", 0.0),
        row(
            f"speed of these {SECONDS:.0f} s by CPU time, relative to real time",
            whole["speed"],
            "x",
            SPEED,
            is_least=True,
        ),
    ]
    rows += [
        row(f"idle UDP of a simulated site, {sites} sites", idle[str(sites)], "B/s", IDLE_BYTES_PER_S)
        for sites in IDLE_SIZES
    ]
    rows.append(row(f"memory of one member at {MEMBERS} members", memory["bytes"], "B", MEMBER_BYTES))
    return rows


def _part(name: str) -> Any:
    done = subprocess.run(
        [sys.executable, __file__, name], cwd=harness.ROOT, check=True, capture_output=True, text=True
    )
    return json.loads(done.stdout)


# --- 1,000 sites ---------------------------------------------------------------------------------
def thousand() -> dict[str, float | None]:
    """Join, a tenth killed, a tenth cut off and healed, within ``SECONDS`` of virtual time."""
    from agent.simulation.membership_scenarios import fleet

    cpu = time.process_time()

    def say(what: str) -> None:
        used = time.process_time() - cpu
        print(f"{what}: {world.now:.1f} s took {used:.1f} s of CPU", file=sys.stderr, flush=True)

    world, ids = fleet(SITES, SEED)
    found: dict[str, float | None] = {"join_s": world.until_converged(WAIT_S)}
    say("joined")
    world.run(60.0 - world.now)
    say("settled")

    tenth = SITES // 10
    gone, apart = ids[1 : 1 + tenth], ids[1 + tenth : 1 + 2 * tenth]
    rest = [ids[0], *ids[1 + 2 * tenth :]]
    for site in gone:
        world.kill(site, host=True)
    found["kill_s"] = world.until_converged(WAIT_S)
    say("a tenth is dead")
    world.run(120.0 - world.now)
    say("settled")
    false_deaths = len(world.checks.false_deaths())

    world.network.cut(apart, rest)
    world.network.cut(rest, apart)
    world.run(CUT_FOR_S)
    say("cut")
    world.network.heal()
    healed_at = world.now
    found["heal_s"] = world.until_converged(WAIT_S)
    say("healed")
    # A site across the cut is rightly declared dead while nothing can be heard of it.
    false_deaths += len(world.checks.false_deaths(since=healed_at + GOAL_S))
    world.run(SECONDS - world.now)
    return found | {"false_deaths": false_deaths, "speed": SECONDS / (time.process_time() - cpu)}


# --- idle ----------------------------------------------------------------------------------------
def idle() -> dict[str, float]:
    """Bytes of UDP that each site sends in a second when nothing happens, by number of sites."""
    return {str(sites): _idle_bytes(sites) for sites in IDLE_SIZES}


def _idle_bytes(sites: int) -> float:
    from agent.simulation.membership_scenarios import fleet

    world, _ = fleet(sites, SEED)
    world.run(QUIET_AFTER_S)
    world.measures_bytes = True
    world.run(IDLE_FOR_S)
    sent = [site.bytes_sent for site in world.sites.values()]
    return statistics.fmean(sent) / IDLE_FOR_S


# --- memory --------------------------------------------------------------------------------------
def memory() -> dict[str, float]:
    """Growth of one real site's process for each member: state machine, registry and envelope keys."""
    from agent.logic.identity.known_identities import KnownIdentities

    cluster = _Cluster()
    site, sealer, identities = cluster.first()
    assert isinstance(identities, KnownIdentities)
    pages = [cluster.page(number) for number in range(2, MEMBERS + 2, 100)]
    gc.collect()
    before = _rss_bytes()
    for page in pages:
        cluster.introduce(site, page)
    members = site.swim.members()
    for member in members:
        sealer.seal(member, b"ping")
    gc.collect()
    assert len(members) == MEMBERS, f"{len(members)} members"
    return {"bytes": (_rss_bytes() - before) / MEMBERS}


class _Cluster:
    """Keys of all sites, from one seed."""

    def __init__(self) -> None:
        from agent.logic.identity.certificates import make_issuer, make_root

        self.entropy = Random(SEED).randbytes
        self.root = make_root(self.entropy, NOW)
        self.issuer = make_issuer(self.root, self.entropy, NOW)

    def member(self, number: int) -> tuple[Any, Any, Any, Any]:
        """Private key, gossip key, passport and first record of the n-th site."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        from agent.logic.identity.certificates import cluster_id, issue_site, site_id
        from agent.logic.identity.claims import Claims
        from agent.wire.membership_records import STATEMENTS, CertificateChain, Endpoint, Signed, SiteRecord

        private = Ed25519PrivateKey.from_private_bytes(self.entropy(32))
        gossip = X25519PrivateKey.from_private_bytes(self.entropy(32))
        claims = Claims(
            cluster_id(self.root.certificate),
            f"site-{number}",
            "north",
            "edge",
            "DE",
            ("member",),
            gossip.public_key().public_bytes_raw(),
        )
        leaf = issue_site(self.issuer, private.public_key(), claims, NOW)
        record = SiteRecord(
            site_id(private.public_key()),
            1 << 32,
            1,
            1 << 32,
            "alive",
            Endpoint(f"10.0.{number >> 8}.{number & 255}", 7411, 7412),
            0.0,
            1.0,
            (),
            bytes(8),
        )
        body = STATEMENTS.pack(record)
        signed = Signed(body, private.sign(body))
        return private, gossip, CertificateChain((leaf, self.issuer.certificate)), signed

    def first(self) -> tuple[Any, Any, Any]:
        """The site under test, its envelope and its registry."""
        from agent.logic.identity.certificates import cluster_id, verify_passport
        from agent.logic.identity.gossip_encryption import Sealer
        from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
        from agent.logic.identity.trust_log import TrustLog
        from agent.logic.identity.trust_log_entries import Genesis
        from agent.logic.identity.trust_log_signing import sign_entry
        from agent.logic.membership.settings import Settings
        from agent.logic.site.restored_state import SiteCapabilities, StoredState
        from agent.logic.site.site import Site
        from agent.wire.membership_records import Endpoint

        private, gossip, passport, _ = self.member(1)
        trust = TrustLog(cluster_id(self.root.certificate))
        genesis = Genesis(self.root.certificate, self.issuer.certificate, self.entropy(32), ())
        trust.append(sign_entry(trust, genesis, self.root.private_key, NOW))
        identities = KnownIdentities(self.root.certificate, trust)
        identity = verify_passport(passport, self.root.certificate, NOW, frozenset())
        site = Site(
            identity=identity,
            passport=passport,
            endpoint=Endpoint("10.0.0.1", 7411, 7412),
            boot_epoch=1,
            settings=SiteCapabilities({}, False, "", 1.0),
            swim_settings=Settings.lan(),
            signer=SiteSigner(private, identities),
            identities=identities,
            trust=trust,
            stored=StoredState(),
            rng=Random(SEED),
            now=0.0,
            wall_offset_s=NOW.timestamp(),
        )
        sealer = Sealer(site.me, gossip, 1, identities.gossip_key, lambda _: 1, identities.resolve)
        return site, sealer, identities

    def page(self, first: int) -> bytes:
        """100 members as they come over the network."""
        from agent.wire.mesh_calls import CALLS, Introduction, Push

        told = [self.member(number) for number in range(first, first + 100)]
        return CALLS.pack(Push(tuple(Introduction(entry[2], entry[3]) for entry in told), ()))

    def introduce(self, site: Any, page: bytes) -> None:
        """Pass a page as a member's call does; ignore the effects."""
        from agent.logic.site.site_events_and_effects import CallReceived
        from agent.wire.mesh_calls import CALLS

        site.step(CallReceived(1, site.me, CALLS.unpack(page)), 1.0)


def _rss_bytes() -> int:
    rollup = Path("/proc/self/smaps_rollup").read_text()
    return next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) * 1024


if __name__ == "__main__":
    if len(sys.argv) > 1:
        if sys.argv[1] != "memory":
            gc.disable()
        print(json.dumps({"thousand": thousand, "idle": idle, "memory": memory}[sys.argv[1]]()))
    else:
        publish("mesh", {"simulated sites": measure()})
