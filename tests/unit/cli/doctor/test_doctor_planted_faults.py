"""``atoll doctor`` names thirty faults that operators have, each with what helps, and finds nothing on a healthy site.

The command runs whole. What needs a running agent is found by its own checks of a real site in virtual time.
"""

import json
import os
import resource
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from agent.cli.doctor import machine, site_offline
from agent.config.sections.network import ListenSection
from agent.daemon.core.reachability import clock_check, obstacles
from agent.daemon.health import limit_usage
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.mesh.health import identity_check, members_check, outbound_check
from agent.daemon.mesh.network_status import AdminNetwork
from agent.daemon.models.application_tokens import AdminApplications
from agent.daemon.models.loading import AdminModels
from agent.daemon.trust import removed_key_checks
from agent.daemon.trust.log_commands import AdminTrust
from agent.drivers.mesh.home_relay_connections import HomeRelayConnections
from agent.drivers.mesh.relay_server import RelaySlots
from agent.drivers.system.extras import install_advice
from agent.logic.identity.trust_log_signing import sign_revocation
from agent.logic.membership.events import SendGossip
from agent.logic.serving.token_store import TokenStore
from agent.logic.site.site_events_and_effects import SiteEffect, TrustSubmitted, WallClock
from agent.wire.membership_records import InboundBlock
from tests.unit.logic.site.sites_of_one_cluster import NOW, OFFSET_S, Node, World, deployment, model

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

OF_THE_MACHINE = {"clock", "disk space", "gpu", "training packages", "sandbox: landlock", "sandbox: seccomp"}
"""Checks that may advise something about the machine that runs the tests."""


@dataclass
class Bench:
    """A site on disk, with its settings, and an agent that a test may start."""

    folder: Path
    patch: pytest.MonkeyPatch
    opened: ExitStack
    canned: "CannedSite"
    ports: dict[str, int]
    settings: str = ""
    listen: dict[str, Any] = field(default_factory=dict)
    node: Node | None = None

    @property
    def identity(self) -> Path:
        return self.folder / "state/identity"

    def write(self) -> Path:
        listen = {**self.ports, "mesh_host": "127.0.0.1", **self.listen}
        path = self.folder / "atoll.toml"
        keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in listen.items())
        path.write_text(f'[site]\nstate_dir = "{self.folder}/state"\n[listen]\n{keys}{self.settings}')
        return path

    def start(self, world: World | None = None) -> Node:
        """An agent whose site has met two others."""
        world = world or World()
        self.node, *others = [world.add() for _ in range(3)]
        for other in others:
            world.meet(self.node, other)
        world.run(60)
        operations = doctor_of(world, self.node, ListenSection(**self.listen))
        self.canned.doctor = operations.doctor  # type: ignore[method-assign]
        return self.node


def doctor_of(world: World, node: Node, listen: ListenSection) -> AdminDoctor:
    """The agent's doctor, with the checks that need neither processes nor a disk."""
    site = node.site
    site.gossip_paths.versions = frozenset((4,))
    driver: Any = SimpleNamespace(site=site)
    unused: Any = SimpleNamespace(traffic=None, trouble="")
    links: Any = SimpleNamespace(
        homes=HomeRelayConnections(set(), 1), places=RelaySlots(site.planner, 4), home_failures={}, proxy=None
    )
    network = AdminNetwork(site, links)
    return AdminDoctor(
        lambda _: [
            members_check(site, list),
            clock_check(site),
            outbound_check(site, obstacles(site, None, world.now)),
            identity_check(site, world.now),
            network.inbound_check(),
            *network.checks(world.now),
            AdminModels(driver, unused, unused).check(),
            AdminApplications(unused, TokenStore([]), listen, site).check(),
            *AdminTrust(site.trust, driver, unused, unused, unused, list).checks(),
            *removed_key_checks.checks(site),
            *limit_usage.checks(limit_usage.uses(site, 0)),
        ]
    )


@pytest.fixture
def bench(founded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, canned: "CannedSite") -> Iterator[Bench]:
    shutil.copytree(founded.parent / "state", tmp_path / "state")
    (tmp_path / "state/identity/operator/root.key").unlink()  # it is offline, as it should be
    ports = {}
    with ExitStack() as free, ExitStack() as opened:
        for key in ("http_port", "grpc_port", "metrics_port", "mesh_port", "data_port"):
            one = free.enter_context(socket.socket())
            one.bind(("127.0.0.1", 0))
            ports[key] = one.getsockname()[1]
        free.close()
        yield Bench(tmp_path, monkeypatch, opened, canned, ports)


# --- the faults ----------------------------------------------------------------------------------
def clock(bench: Bench, now: datetime) -> None:
    bench.patch.setattr(site_offline, "wall", lambda: now)


def hardware_clock_in_local_time(bench: Bench) -> None:
    world = World()
    node = bench.start(world)
    world.feed(node, WallClock(OFFSET_S + 7200))


def full_disk(bench: Bench) -> None:
    usage = shutil.disk_usage("/")
    bench.patch.setattr(shutil, "disk_usage", lambda _: usage.__class__(1 << 36, 0, 1 << 20))


def taken_port(bench: Bench, kind: socket.SocketKind, key: str) -> None:
    taken = bench.opened.enter_context(socket.socket(type=kind))
    taken.bind(("127.0.0.1", bench.ports[key]))
    if kind == socket.SOCK_STREAM:
        taken.listen()


def closed_for_tcp(bench: Bench) -> None:
    world = World()
    inbound = bench.start(world).site.inbound
    inbound._changed(InboundBlock.MESH | InboundBlock.DATA, world.now)


def closed_for_udp(bench: Bench) -> None:
    world = World()
    node, carry_out = bench.start(world), world._carry_out

    def without_udp(sender: Node, effect: SiteEffect) -> None:
        if not isinstance(effect, SendGossip) or node.site.me not in (sender.site.me, effect.target):
            carry_out(sender, effect)

    bench.patch.setattr(world, "_carry_out", without_udp)
    world.run(120)


def served_certificate(bench: Bench, key: str) -> None:
    """Shown to applications; ``key`` is beside it."""
    names = {"http_certificate": "chain.pem", "http_key": key}
    bench.listen |= {setting: str(bench.identity / name) for setting, name in names.items()}


def ended_served_certificate(bench: Bench) -> None:
    served_certificate(bench, "site.key")
    clock(bench, datetime.now(UTC) + timedelta(days=15))


def files_of_root(bench: Bench) -> None:
    database, opened = bench.folder / "state/atoll.db", Path.open
    database.touch()

    def refused(path: Path, *arguments: Any, **more: Any) -> Any:
        if path == database:
            raise PermissionError(13, "Permission denied", str(path))
        return opened(path, *arguments, **more)

    bench.patch.setattr(Path, "open", refused)


def missing_package(bench: Bench) -> None:
    def found(name: str) -> str:
        if name == "orjson":
            raise PackageNotFoundError(name)
        return version(name)

    bench.patch.setattr(machine, "version", found)


def wrong_cuda(bench: Bench) -> None:
    bench.patch.setattr(machine, "_has_gpu", lambda: True)
    bench.patch.setattr(machine, "module_command", lambda *_: ["printf", "libcublasLt.so.13"])


def settings(bench: Bench, text: str) -> None:
    bench.settings = text.replace("FOLDER", str(bench.folder))


def data_set(bench: Bench) -> None:
    (bench.folder / "t10k-images-idx3-ubyte").touch()
    settings(bench, '[datasets.scans]\npath = "FOLDER"\nresidency = ["DEU"]\n')


def model_server(bench: Bench) -> None:
    closed = bench.opened.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    settings(bench, f'[upstreams.big]\nurl = "http://127.0.0.1:{closed.getsockname()[1]}/v1"\n')


def copied_folder(bench: Bench) -> None:
    site = bench.start().site
    other = site.swim.record.__class__(
        **{
            name: getattr(site.swim.record, name)
            for name in site.swim.record.__slots__
            if name not in ("boot_epoch", "mark")
        },
        boot_epoch=9,
        mark=b"another",
    )
    site.duplicates.check_own(other, 1000.0, other.endpoint, is_live=True)


def revoked(bench: Bench) -> None:
    world = World()
    node = bench.start(world)
    entry = sign_revocation(node.site.trust, node.site.me, "stolen", world.keys.admin, NOW)
    world.feed(node, TrustSubmitted(1, (entry,)))


def no_memory(bench: Bench) -> None:
    found = psutil.virtual_memory()._replace(available=40 << 20)
    bench.patch.setattr(psutil, "virtual_memory", lambda: found)


def read_only(bench: Bench) -> None:
    found = [*os.statvfs(bench.folder)]
    found[8] |= os.ST_RDONLY
    bench.patch.setattr(os, "statvfs", lambda _: os.statvfs_result(found))


def refused_model(bench: Bench) -> None:
    world = World()
    node = bench.start(world)
    for server in world.nodes:
        server.refuses = {"1"}
    digest = model().manifest
    node.site.held.add(digest)
    world.submit(node, model(), deployment())
    world.run(10)


def no_token(bench: Bench) -> None:
    bench.listen["http_tokens"] = "always"
    bench.start()


def old_agent(bench: Bench) -> None:
    bench.start()
    bench.canned.version = "0.0.9"


def unknown_name(bench: Bench) -> None:
    settings(bench, '[discovery]\nseeds = ["hub.example:7411"]\n')
    look_up = socket.getaddrinfo

    def found(host: str, *arguments: Any, **more: Any) -> Any:
        if host == "hub.example":
            raise socket.gaierror(-2, "Name or service not known")
        return look_up(host, *arguments, **more)

    bench.patch.setattr(socket, "getaddrinfo", found)


def denied_interfaces(bench: Bench) -> None:
    bench.listen["mesh_host"] = "auto"
    settings(bench, '[discovery]\ndeny_interfaces = ["*"]\n')


FAULTS: dict[str, tuple[Callable[[Bench], object], str, str]] = {
    "wrong clock": (
        partial(clock, now=datetime(2020, 1, 1, tzinfo=UTC)),
        "the clock says 2020",
        "set this machine's clock",
    ),
    "hardware clock in local time": (hardware_clock_in_local_time, "+7200 s", "timedatectl"),
    "full disk": (full_disk, "1.0 MiB of 64.0 GiB free", "free at least 1 GiB"),
    "port of applications taken": (
        partial(taken_port, kind=socket.SOCK_STREAM, key="http_port"),
        "applications 127.0.0.1",
        "ss -lntup",
    ),
    "port of gossip taken": (
        partial(taken_port, kind=socket.SOCK_DGRAM, key="mesh_port"),
        "gossip 127.0.0.1",
        "ss -lntup",
    ),
    "firewall closes TCP": (closed_for_tcp, "cannot connect", "let TCP and UDP port 7411 in"),
    "firewall closes UDP": (closed_for_udp, "UDP", "open UDP port 7411"),
    "certificate ended": (
        partial(clock, now=datetime.now(UTC) + timedelta(days=15)),
        "valid",
        "start the agent: it renews",
    ),
    "applications' certificate ended": (ended_served_certificate, "expired", "renew"),
    "applications' key of another certificate": (
        partial(served_certificate, key="admin.key"),
        "cannot be used",
        "belong together",
    ),
    "files of root after sudo": (files_of_root, "atoll.db", "chown"),
    "keys that others may read": (lambda bench: (bench.identity / "site.key").chmod(0o644), "others may read", "chmod"),
    "damaged database": (
        lambda bench: (bench.folder / "state/atoll.db").write_bytes(b"x" * 5000),
        "not an Atoll database",
        "move it away",
    ),
    "missing package": (missing_package, "missing: orjson", "install"),
    "wrong CUDA library": (wrong_cuda, "libcublasLt.so.13 is missing", install_advice("gpu")),
    "mistyped setting": (
        partial(settings, text="[serving]\nslot = 4\n"),
        "unknown key 'serving.slot'",
        "did you mean 'slots'",
    ),
    "data set gone": (
        partial(settings, text='[datasets.scans]\npath = "FOLDER/scans"\n'),
        "scans",
        "path in [datasets.scans]",
    ),
    "model server down": (model_server, "127.0.0.1", "start"),
    "copied state folder": (copied_folder, "duplicate identity", "atoll enrol list"),
    "revoked site": (revoked, "it is revoked", "atoll recover"),
    "no memory left": (no_memory, "40.0 MiB of", "stop other programs"),
    "read-only file system": (read_only, "read-only", "dmesg"),
    "few open files": (
        lambda bench: bench.patch.setattr(resource, "getrlimit", lambda _: (256, 1024)),
        "256",
        "LimitNOFILE=",
    ),
    "kernel without Landlock": (
        lambda bench: (
            bench.patch.setattr(machine, "landlock_abi", lambda: 0),
            bench.patch.setattr(machine, "why_no_mount_namespace", lambda: "unshare: Operation not permitted"),
        ),
        "mount namespaces fail",
        "allow user namespaces",
    ),
    "no token for applications": (no_token, "all are refused", "atoll app token create"),
    "mistyped jurisdiction": (data_set, "'DEU'", "write DE"),
    "model refused everywhere": (refused_model, "it is broken", "atoll model remove m:1"),
    "old agent after an upgrade": (old_agent, "0.0.9", "restart"),
    "name that does not resolve": (unknown_name, "hub.example", "discovery.seeds"),
    "every interface denied": (denied_interfaces, "denied", "discovery.deny_interfaces"),
}
"""How each is planted, what must be named, and what must be advised."""


def examined(bench: Bench, atoll: "Atoll", bare: "Atoll") -> list[dict[str, Any]]:
    """What is not in order, by ``atoll doctor``."""
    config = bench.write()
    words = ("doctor", "--json", "--config", config)
    found = atoll(*words) if bench.node else bare(*words, "--socket", bench.folder / "none.sock")
    return [check for check in json.loads(found.out)["checks"] if not check["ok"] or check["mend"]]


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_is_named_with_what_helps(name: str, bench: Bench, atoll: "Atoll", bare: "Atoll") -> None:
    plant, cause, fix = FAULTS[name]
    plant(bench)
    found = examined(bench, atoll, bare)
    told = [f"{check['evidence']} {check['mend']}" for check in found]
    assert any(cause in text and fix in text for text in told), told


def test_nothing_is_found_on_a_healthy_site(bench: Bench, atoll: "Atoll", bare: "Atoll") -> None:
    stopped = examined(bench, atoll, bare)
    assert {check["check"] for check in stopped} - OF_THE_MACHINE == {"agent"}, "it does not run"
    bench.start()
    assert {check["check"] for check in examined(bench, atoll, bare)} <= OF_THE_MACHINE


def test_there_are_thirty() -> None:
    assert len(FAULTS) == 30
