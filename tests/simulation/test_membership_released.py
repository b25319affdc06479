"""Site machines of the release 3a624c4e and of this checkout keep one catalog in a large cluster.

The released code is taken from the git history and imported as ``released``. Events and effects are translated by
the names of their classes, and messages pass through the codecs of both versions.
"""

import io
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from agent.logic.site.site_events_and_effects import Discovered, LoadMeasured
from agent.wire.mesh_calls import SyncRequest
from tests.released.run_released import read_renamed_classes
from tests.unit.logic.site.sites_of_one_cluster import NOW, OFFSET_S, Node, World, model

pytestmark = pytest.mark.slow
RELEASED = "3a624c4e"


@pytest.fixture(scope="module", autouse=True)
def released(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder, words = tmp_path_factory.mktemp("code"), ["git", "archive", RELEASED, "agent"]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    assert done.returncode == 0, f"this test needs the git history: {done.stderr.decode()}"
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder)
    for path in (folder / "agent").rename(folder / "released").rglob("*.py"):
        path.write_text(re.sub(r"\b(from|import) agent\b", r"\1 released", path.read_text()))
    sys.path.append(str(folder))
    yield
    sys.path.remove(str(folder))


@cache
def counterpart(package: str, name: str) -> ModuleType:
    """The package's module for the other's ``name``; the release has no ``logic``, and no folders in packages."""
    top, *_, last = name.removeprefix("logic.").split(".")
    root = Path(import_module(package).__file__).parent
    (path,) = [*(root / top).rglob(f"{last}.py"), *(root / "logic" / top).rglob(f"{last}.py")]
    return import_module(".".join((package, *path.relative_to(root).with_suffix("").parts)))


@cache
def counterpart_class(module: ModuleType, name: str) -> type:
    """The module's class for the other package's class ``name``, which may have been renamed since the release."""
    for present_module, former, present in read_renamed_classes():
        if present_module.rpartition(".")[2] == module.__name__.rpartition(".")[2] and name in (former, present):
            return getattr(module, present if module.__name__ == present_module else former)
    return getattr(module, name)


def translated(value: Any, package: str) -> Any:
    """The same value as an instance of the other package's classes."""
    if isinstance(value, tuple):
        return tuple(translated(child, package) for child in value)
    if not is_dataclass(value) or type(value).__module__.startswith(package):
        return value
    source, _, name = type(value).__module__.partition(".")
    theirs = counterpart(package, name)
    for codec in ("GOSSIP", "CALLS", "REPLIES"):
        mine = getattr(import_module(f"{source}.{name}"), codec, None)
        if mine is not None and type(value) in mine._tags:
            return getattr(theirs, codec).unpack(mine.pack(value))
    kind = counterpart_class(theirs, type(value).__name__)
    shared = {field.name for field in fields(kind)} & {field.name for field in fields(value)}
    return kind(**{key: translated(getattr(value, key), package) for key in shared})


class ReleasedSite:
    """A released ``Site`` that takes and returns this checkout's events and effects."""

    def __init__(self, node: Node, world: World) -> None:
        def old(name: str) -> Any:
            return import_module(f"released.{name}")

        root, state = world.keys.root.certificate, old("site.restored_state")
        trust = old("identity.trust_log").TrustLog(world.keys.id)
        for entry in node.site.trust.entries():
            trust.append(entry)
        known, passport = old("identity.known_identities"), translated(node.passport, "released")
        identities = known.KnownIdentities(root, trust)
        self._site = old("site.site").Site(
            identity=old("identity.certificates").verify_passport(passport, root, NOW, frozenset()),
            passport=passport,
            endpoint=translated(node.where, "released"),
            boot_epoch=1,
            settings=state.SiteCapabilities({}, True, "", 1.0),
            swim_settings=old("membership.settings").Settings.lan(),
            signer=known.SiteSigner(node.private, identities),
            identities=identities,
            trust=trust,
            stored=state.StoredState(),
            rng=world.rng,
            now=world.now,
            wall_offset_s=OFFSET_S,
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._site, name)

    def step(self, event: Any, now: float) -> list[Any]:
        effects = self._site.step(translated(event, "released"), now)
        return [translated(effect, "agent") for effect in effects]


class MixedWorld(World):
    def __init__(self, sites: int, older: int) -> None:
        super().__init__()
        self._by_host = {node.where.host: node for node in [self.add() for _ in range(sites)]}
        self.older, self.newer = self.nodes[:older], self.nodes[older:]
        for node in self.older:
            node.site, node.has_gateway = ReleasedSite(node, self), False
        for node in self.nodes[1:]:
            self.meet(node, self.nodes[0] if node.number % 2 else self.nodes[-1])
        self.meet(self.nodes[0], self.nodes[-1])
        self.run(15.0)
        assert {len(node.alive()) for node in self.nodes} == {sites - 1}

    def meet(self, one: Node, other: Node) -> None:
        self.feed(one, Discovered(translated(other.where, "agent"), "seed"))

    def _at(self, where: Any) -> Node | None:
        return self._by_host[where.host]

    def syncs(self) -> int:
        return sum(isinstance(ask.message, SyncRequest) for node in self.nodes for ask in node.asked)


@pytest.mark.parametrize(("sites", "older"), [(4, 2), (24, 1), (24, 12), (24, 23)])
def test_changes_at_either_version_reach_all_soon_and_start_no_storm(sites: int, older: int) -> None:
    world = MixedWorld(sites, older)
    origins = [world.newer[0], world.older[0], world.newer[-1], world.newer[0]]
    before = world.syncs()
    for count, origin in enumerate(origins, 1):
        world.submit(origin, model(str(count)))
        world.run(4.0)
        assert {len(node.site.catalog) for node in world.nodes} == {count}
    assert world.syncs() - before <= 2 * len(origins) * sites
    before = world.syncs()
    for second in range(30):
        for node in (world.older[0], world.newer[0]):
            world.feed(node, LoadMeasured(0.9 if second // 3 % 2 else 0.2, {}))
        world.run(1.0)
    assert world.syncs() - before <= 3 * sites, "two are periodic"
    assert {len(node.alive()) for node in world.nodes} == {sites - 1}
    assert world.newer[0].site.swim.members()[world.older[0].site.me].load == 0.9
    seen = world.older[0].site.swim.members()[world.newer[0].site.me].record.load
    assert seen == (0.9 if sites <= 16 else 0.0)
