"""Site machines of one cluster in virtual time, with real keys and without a network."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from random import Random
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.drivers.system.feature_registry import load_all
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.catalog.own_versions import OWN_VERSION_KEY, OwnVersion
from agent.logic.catalog.rollout import OBSERVATION_KEY, RolloutState
from agent.logic.catalog.rollout_observation import Observation
from agent.logic.distribution.retention import UNNAMED_S
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.state import events as job
from agent.logic.identity.certificates import cluster_id, issue_site, verify_passport
from agent.logic.identity.claims import Claims
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership.events import GossipReceived, SendGossip
from agent.logic.membership.settings import Settings
from agent.logic.site.models.interim_versions import LAST_SERVED_KEY
from agent.logic.site.restored_state import Program, SiteCapabilities, StoredState
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import (
    AccuracyChecked,
    Ask,
    BlobFailed,
    BlobStored,
    CallEnded,
    CallReceived,
    Discovered,
    FetchBlob,
    GatewayChanged,
    GatewayViewInUse,
    LoadModel,
    LogMessage,
    ModelFailed,
    ModelReady,
    Persist,
    Resolved,
    SendReply,
    SiteEffect,
    SiteEvent,
    Submitted,
    WorkerUp,
)
from agent.wire.catalog_documents import Body, Deployment, Document, Job, ModelVersion, Stamp
from agent.wire.membership_records import CertificateChain, Endpoint, FailedCheck, Signed, Stage
from agent.wire.mesh_calls import Introduction, Push, Reply
from agent.wire.messagepack_codec import unpack
from tests.unit.logic.identity.cluster_of_keys import NOW, Cluster

OFFSET_S = NOW.timestamp() - 1000.0
"""The machines' clock starts at 1,000 s."""


class Keys(Cluster):
    """The operator's half of a cluster."""

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed)
        self.count = 0

    def trust(self) -> TrustLog:
        return self.log()

    def document(self, body: Body, wall_ms: int | None = None) -> Document:
        self.count += 1
        at = int(NOW.timestamp() * 1000) if wall_ms is None else wall_ms
        return sign_document(self.admin, Stamp(at, self.count), body)


def model(version: str = "1", name: str = "m", residency: tuple[str, ...] = ()) -> ModelVersion:
    digest = Digest((f"{name}:{version}".encode() * 32)[:32])
    return ModelVersion(name, version, digest, 10, "onnx", residency)


def deployment(version: str = "1", name: str = "m", sites: tuple[str, ...] = ()) -> Deployment:
    return Deployment(name, version, sites)


def a_job(identifier: str, *committee: SiteId) -> Job:
    return Job(JobId(identifier), "mnist-2nn", "d", committee, 1, 1, 8, 0.1, 1, 1, 60.0, "", ())


@dataclass
class Node:
    """One site with the outside that the test gives it."""

    site: Site
    private: Ed25519PrivateKey
    passport: CertificateChain
    number: int
    persisted: list[Put] = field(default_factory=list)
    forgotten: list[SiteId] = field(default_factory=list)
    """Whose row of the peer book was deleted."""
    resolved: dict[int, tuple[str, ...]] = field(default_factory=dict)
    noted: list[str] = field(default_factory=list)
    fetched: list[FetchBlob] = field(default_factory=list)
    loaded: list[LoadModel] = field(default_factory=list)
    asked: list[Ask] = field(default_factory=list)
    others: list[SiteEffect] = field(default_factory=list)
    has_gateway: bool = True
    """Whether a gateway takes each new view at once."""
    view_in_use: GatewayViewInUse | None = None
    refuses: set[str] = field(default_factory=set)
    """Versions that this site's model worker refuses."""
    wakes_at: float | None = None
    """When its next timer is due; None: ask it."""

    @property
    def where(self) -> Endpoint:
        return self.site.swim.record.endpoint

    def alive(self) -> set[SiteId]:
        return {s for s, m in self.site.swim.members().items() if m.state == "alive"}

    def stage(self, version: str = "1") -> str:
        items = self.site.site_models.items.values()
        return next((i.stage for i in items if i.version.version == version), "")


class World:
    """Sites, the calls between them, and time."""

    machines: Sequence[type] = load_all(lambda manifest: manifest.machines)

    def __init__(self, seed: int = 1, unnamed_s: float = UNNAMED_S) -> None:
        self.unnamed_s = unnamed_s
        self.keys, self.now, self.rng = Keys(seed), 1000.0, Random(seed)
        self.nodes: list[Node] = []
        self.skips_accuracy = ""
        """Why a test of accuracy turns out to be impossible when it is to begin."""
        self.down: set[SiteId] = set()
        self._queue: deque[tuple[Node, SiteEvent]] = deque()
        self._calls: dict[tuple[SiteId, int], tuple[Node, int]] = {}
        self._call = 1_000_000
        self._restarts = 0

    def add(
        self,
        jurisdiction: str = "DE",
        stored: StoredState | None = None,
        again: Node | None = None,
        offset_s: float = OFFSET_S,
        code: str = "none",
        program: Program | None = None,
        swim_settings: Settings | None = None,
        **abilities: Any,
    ) -> Node:
        """A new site, or ``again`` with its keys and what it had ``stored``.

        ``code``: whose own code may use its data. ``abilities``: further ones of ``SiteCapabilities``.
        """
        entropy, keys = self.keys.entropy, self.keys
        number = again.number if again else len(self.nodes) + 1
        self._restarts += again is not None
        if again is None:
            private = Ed25519PrivateKey.from_private_bytes(entropy(32))
            gossip = X25519PrivateKey.from_private_bytes(entropy(32)).public_key()
            claims = Claims(
                cluster_id(keys.root.certificate),
                f"site-{number}",
                "north",
                "edge",
                jurisdiction,
                ("member",),
                gossip.public_bytes_raw(),
            )
            leaf = issue_site(keys.issuer, private.public_key(), claims, NOW)
            passport = CertificateChain((leaf, keys.issuer.certificate))
        else:
            private, passport = again.private, again.passport
        trust = keys.trust()
        identities = KnownIdentities(keys.root.certificate, trust)
        identity = verify_passport(passport, keys.root.certificate, NOW, frozenset())
        site = Site(
            identity=identity,
            passport=passport,
            endpoint=Endpoint(f"127.0.0.{number}", 7411, 7412),
            boot_epoch=len(self.nodes) + 1 + self._restarts,
            settings=SiteCapabilities(
                {"d": ("*",)},
                True,
                "",
                1.0,
                dataset_code={"d": code},
                unnamed_s=self.unnamed_s,
                program=program or Program(),
                **abilities,
            ),
            swim_settings=swim_settings or Settings.lan(),
            signer=SiteSigner(private, identities),
            identities=identities,
            trust=trust,
            stored=stored or StoredState(),
            rng=self.rng,
            now=self.now,
            wall_offset_s=offset_s,
            machines=self.machines,
        )
        node = Node(site, private, passport, number)
        if again is not None:
            node.refuses = again.refuses
            self.nodes.remove(again)
        self.nodes.append(node)
        self.feed(node, WorkerUp())
        return node

    def meet(self, one: Node, other: Node) -> None:
        self.feed(one, Discovered(other.where, "seed"))

    def fleet(self, *jurisdictions: str) -> list[Node]:
        """New sites that know each other from the start."""
        nodes = [self.add(jurisdiction) for jurisdiction in jurisdictions]
        everybody = tuple(Introduction(other.passport, other.site.swim.signed) for other in nodes)
        for node in nodes:
            self.feed(node, CallReceived(0, node.site.me, Push(everybody, ())))
        return nodes

    def submit(self, node: Node, *bodies: Body) -> tuple[str, ...]:
        """Submit documents; the site's answer to each."""
        self._call += 1
        documents = tuple(self.keys.document(body) for body in bodies)
        token = self._call
        self.feed(node, Submitted(token, documents))
        return node.resolved[token]

    def feed(self, node: Node, event: SiteEvent) -> None:
        """One event and everything that follows from it now."""
        self._queue.append((node, event))
        while self._queue:
            target, news = self._queue.popleft()
            if target in self.nodes and target.site.me not in self.down:
                target.wakes_at = None
                for effect in target.site.step(news, self.now):
                    self._carry_out(target, effect)

    def run(self, seconds: float) -> None:
        """Wake every site when it wants to be."""
        until = self.now + seconds
        for node in self.nodes:
            node.wakes_at = None  # the test may have changed it
        while True:
            live = [n for n in self.nodes if n.site.me not in self.down]
            for node in live:
                if node.wakes_at is None:
                    node.wakes_at = node.site.wake_at()
            node = min(live, key=attrgetter("wakes_at"))
            at = node.wakes_at
            if at == NEVER or at > until:
                break
            self.now = max(self.now + 1e-6, at)
            self.feed(node, Woke())
        self.now = until

    def _at(self, where: Endpoint) -> Node | None:
        for node in self.nodes:
            if node.where == where and node.site.me not in self.down:
                return node
        return None

    def _carry_out(self, node: Node, effect: SiteEffect) -> None:  # noqa: C901, PLR0912
        match effect:
            case SendGossip(target, endpoint, message):
                other = self._at(endpoint)
                if other is not None and other.site.me == target:
                    self._queue.append((other, GossipReceived(node.site.me, message)))
            case Ask():
                node.asked.append(effect)
                other = self._at(effect.endpoint)
                if other is None or effect.site not in (None, other.site.me):
                    self._queue.append((node, CallEnded(effect.call, effect.site, None, "down")))
                    return
                self._call += 1
                self._calls[other.site.me, self._call] = (node, effect.call)
                self._queue.append((other, CallReceived(self._call, node.site.me, effect.message)))
            case SendReply(call, reply):
                self._answered(node, call, reply)
            case Persist(writes, token):
                node.persisted += [write for write in writes if isinstance(write, Put)]
                gone = [write for write in writes if isinstance(write, Delete) and write.table == "peers"]
                node.forgotten += [SiteId(bytes(write.key[0])) for write in gone]
                if token is not None:
                    self._queue.append((node, job.Persisted(token)))
            case FetchBlob(digest, sources):
                node.fetched.append(effect)
                holders = [n for _, e in sources if (n := self._at(e)) and digest in n.site.held]
                is_had = bool(holders) or digest in node.site.held
                news = BlobStored(digest) if is_had else BlobFailed(digest, "nobody has it")
                self._queue.append((node, news))
            case LoadModel(key, version):
                node.loaded.append(effect)
                if effect.judged:
                    obstacle = node.site.site_models.find_accuracy_obstacle(version, effect.judged)
                    self._queue.append((node, AccuracyChecked(key, obstacle or self.skips_accuracy)))
                if version.version in node.refuses:
                    self._queue.append((node, ModelFailed(key, "it is broken")))
                else:
                    self._queue.append((node, ModelReady(key, ("CPU",), "{}", 100)))
            case GatewayChanged() if node.has_gateway:
                items = node.site.site_models.items.items()
                ready = frozenset(key for key, item in items if item.stage == "ready")
                used = GatewayViewInUse(ready, node.site.is_draining)
                if used != node.view_in_use:
                    node.view_in_use = used
                    self._queue.append((node, used))
            case Resolved(token, errors):
                node.resolved[token] = errors
            case LogMessage(text, _):
                node.noted.append(text)
            case _:
                node.others.append(effect)

    def _answered(self, node: Node, call: int, reply: Reply) -> None:
        asked = self._calls.pop((node.site.me, call), None)
        if asked is None:
            return  # the test made this call by hand
        asker, number = asked
        self._queue.append((asker, CallEnded(number, node.site.me, reply)))


def remembered(node: Node) -> StoredState:
    """Rows that a restart of ``node`` reads: the last one persisted for each key."""
    peers, documents, own, last_served = {}, {}, {}, {}
    rollouts: dict[str, tuple[bytes, RolloutState]] = {}
    registers: dict[str, Put] = {}
    upgrade = b""
    for put in node.persisted:
        if put.table == "peers":
            passport = unpack(CertificateChain, bytes(put.row["passport"]))
            peers[put.row["site"]] = (passport, put.row["record"], put.row["signature"])
        elif put.table == "documents":
            documents[put.row["kind"], put.row["name"]] = put.row["document"]
        elif put.table == "rollouts":
            stage, gate = Stage(int(str(put.row["stage"]))), FailedCheck(int(str(put.row["gate"])))
            standing = RolloutState(stage, gate, str(put.row["reason"]))
            rollouts[str(put.row["model"])] = (bytes(put.row["rollout"]), standing)
        elif (name := str(put.row.get("key")).removeprefix(OBSERVATION_KEY)) in rollouts:
            id_, standing = rollouts[name]
            rollouts[name] = id_, replace(standing, observation=unpack(Observation, put.row["value"]))
        elif put.row.get("key") == "upgrade":
            upgrade = bytes(put.row["value"])
        elif str(put.row.get("key")).startswith(OWN_VERSION_KEY):
            own[put.row["key"]] = unpack(OwnVersion, put.row["value"])
        elif str(put.row.get("key")).startswith(LAST_SERVED_KEY):
            last_served[put.row["key"]] = unpack(ModelVersion, put.row["value"])
        elif put.table == "register":
            registers[str(put.row["job"])] = put
    return StoredState(
        peers=tuple(
            Introduction(passport, Signed(bytes(record), bytes(signature)))
            for passport, record, signature in peers.values()
        ),
        documents=tuple(unpack(Document, bytes(document)) for document in documents.values()),
        jobs={JobId(name): Restored(register=put.row) for name, put in registers.items()},
        rollouts=rollouts,
        own_versions=tuple(own.values()),
        last_served=tuple(last_served.values()),
        upgrade=upgrade,
        blobs=frozenset(node.site.held),
    )
