"""Gateway and model worker as real processes; the test plays the control process."""

import contextlib
import http.client
import json
import os
import queue
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import onnx
import serving_models
from daemon_cluster import Daemon, patient
from onnx import TensorProto, helper
from preloaded import Process, preloaded

from agent.daemon.models.worker_plan import find_worker
from agent.drivers.network.tcp_connect import set_link_options
from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.drivers.system import keystore
from agent.foundation.errors import Unreachable
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.distribution.manifest import digest_of_data
from agent.logic.identity.certificates import issue_site
from agent.logic.identity.claims import Claims
from agent.wire.gateway_control_messages import (
    FROM_GATEWAY,
    TO_GATEWAY,
    AttachWorker,
    AuditBlob,
    Audited,
    AuditForward,
    ClaimKey,
    ControlMetrics,
    DetachWorker,
    DialAsked,
    DialEnded,
    GatewayReady,
    KeyClaimed,
    KnownModel,
    LocalModel,
    MetricsAsked,
    ReleaseKey,
    RemoteSite,
    RepositoryAnswered,
    RepositoryAsked,
    Traffic,
    ViewChange,
    WorkerHolds,
    model_key,
)
from agent.wire.gateway_settings import GatewayLimits, GatewaySettings
from agent.wire.membership_records import Served
from agent.wire.model_kinds import CODE, LANGUAGE, ONNX
from agent.wire.worker_messages import (
    FROM_WORKER,
    TO_WORKER,
    AttachGateway,
    LivenessCheck,
    LoadModel,
    ModelLoaded,
    ModelRefused,
    Pong,
    UnloadModel,
    WorkerReady,
)
from agent.wire.worker_settings import CodeSettings, LanguageSettings, OnnxSettings, WorkerSettings
from tests.views import replacing

MAGIKA = serving_models.MAGIKA
SLOTS = 8
CPU = ("CPUExecutionProvider",)
PRELOADED = ("agent.gateway", "agent.workers.onnx.model_worker")


def found(directory: Path, name: str = "berlin", jurisdiction: str = "DE") -> keystore.SiteKeys:
    return keystore.found_cluster(
        directory,
        name=name,
        region="eu",
        tier="edge",
        jurisdiction=jurisdiction,
        roles=(),
        passphrase="correct horse",
        now=datetime.now(UTC),
    ).keys


def join(founder: keystore.SiteKeys, directory: Path, name: str, jurisdiction: str) -> keystore.SiteKeys:
    """Write the identity folder that joining leaves."""
    assert founder.issuer is not None
    keys = keystore.prepare_join(directory)
    claims = Claims(
        founder.cluster, name, "eu", "edge", jurisdiction, (), keys.gossip_private.public_key().public_bytes_raw()
    )
    leaf = issue_site(founder.issuer, keys.site_private.public_key(), claims, datetime.now(UTC))
    return keystore.complete_join(
        directory, chain=(leaf, founder.issuer.certificate), root=founder.root, trust=founder.trust
    )


class Peer:
    """The test's end of a process's channel, with a reader thread."""

    def __init__(self, module: str, settings: GatewaySettings | WorkerSettings) -> None:
        ours, theirs = pair()
        is_gateway = isinstance(settings, GatewaySettings)
        self.union = FROM_GATEWAY if is_gateway else FROM_WORKER
        self.channel = BlockingChannel(ours)
        self.channel.send((TO_GATEWAY if is_gateway else TO_WORKER).pack(settings))
        with theirs:
            self.process = self._start(module, theirs)
        self.messages: queue.Queue[Any] = queue.Queue()
        self.on_message: Callable[[Any], object] = self.messages.put
        self.reader = threading.Thread(target=self._read, daemon=True)
        self.reader.start()

    @staticmethod
    def _start(module: str, channel: socket.socket) -> Process | subprocess.Popen[bytes]:
        if module in PRELOADED and not Daemon.program:
            return preloaded(for_sites=True).start_module(module, channel)
        return subprocess.Popen(
            [sys.executable, "-m", module, "--channel-fd", str(channel.fileno())],
            pass_fds=[channel.fileno()],
            cwd=Path(__file__).parents[2],
            env={"PATH": os.environ["PATH"]},
        )

    def _read(self) -> None:
        with contextlib.suppress(OSError):
            while (frame := self.channel.receive()) is not None:
                self.on_message(self.union.unpack(frame[0]))
        self.messages.put(None)

    def next(self, kind: Any, timeout: float = 20) -> Any:
        end = time.monotonic() + patient(timeout)
        while True:
            message = self.messages.get(timeout=max(0.01, end - time.monotonic()))
            assert message is not None, f"process ended: {self.process.poll()}"
            if isinstance(message, kind):
                return message

    def close(self) -> int:
        self.channel.close()
        try:
            return self.process.wait(patient(10))
        finally:
            self.process.kill()
            self.process.wait()
            self.reader.join(5)


@dataclass
class ServingSite:
    """Gateway, worker and what a control process would do about them."""

    keys: keystore.SiteKeys
    blob_dir: Path
    host: str = "127.0.0.1"
    options: dict[str, Any] = field(default_factory=dict)
    """Fields of ``GatewaySettings``."""
    limits: dict[str, Any] = field(default_factory=dict)
    """Fields of ``GatewayLimits``."""
    tokens: str = "optional"
    """Or "required": the gateway then refuses all requests until it gets ``Applications``."""
    headers: dict[str, str] = field(default_factory=dict)
    """Headers of every request that names none."""
    threads: int = 1
    worker_options: dict[str, Any] = field(default_factory=dict)
    """Fields of ``OnnxSettings``."""
    worker: Peer | None = None
    once_keys: set[bytes] = field(default_factory=set)
    blob_audits: list[AuditBlob] = field(default_factory=list)
    audits: list[AuditForward] = field(default_factory=list)
    audit_error: str = ""
    asked: list[RepositoryAsked] = field(default_factory=list)
    """Loads and unloads that applications wanted; each is said to be done."""
    traffic: list[Traffic] = field(default_factory=list)
    held: set[bytes] = field(default_factory=set)
    """Models that the worker has loaded, as the gateway is told."""
    served: dict[str, Path] = field(default_factory=dict)
    """Files given to ``serve``, by name of the model."""
    code: list[tuple[Peer, list[SharedSlots]]] = field(default_factory=list)
    """Processes that run the code of models, and the memory of each."""

    def __post_init__(self) -> None:
        claims = self.keys.identity.claims
        self.view = ViewChange(self.keys.site, claims.name, claims.jurisdiction, False, (), (), (), (), ())
        self.settings = GatewaySettings(
            str(self.keys.directory),
            str(self.blob_dir),
            GatewayLimits(is_token_required=self.tokens == "required", **self.limits),
            http_host=self.host,
            data_host=self.host,
            grpc_port=0,
            metrics_port=0,
            **self.options,
        )
        self.gateway = Peer("agent.gateway", self.settings)
        ready = self.gateway.next(GatewayReady)
        self.gateway.on_message = self._from_gateway
        self.http_port, self.data_port = ready.http_port, ready.data_port
        self.grpc_port, self.metrics_port = ready.grpc_port, ready.metrics_port

    def _from_gateway(self, message: Any) -> None:
        if isinstance(message, AuditForward):
            self.audits.append(message)
            self.send(Audited(message.call, self.audit_error))
        elif isinstance(message, AuditBlob):
            self.blob_audits.append(message)
            self.send(Audited(message.call, self.audit_error))
        elif isinstance(message, DialAsked):
            threading.Thread(target=self._dial, args=(message,), daemon=True).start()
        elif isinstance(message, ClaimKey):
            self.send(KeyClaimed(message.call, message.key not in self.once_keys, ""))
            self.once_keys.add(message.key)
        elif isinstance(message, ReleaseKey):
            self.once_keys.discard(message.key)
        elif isinstance(message, MetricsAsked):
            self.send(ControlMetrics(""))
        elif isinstance(message, RepositoryAsked):
            self.asked.append(message)
            self.send(RepositoryAnswered(message.call, 200, ""))
        elif isinstance(message, Traffic):
            self.traffic.append(message)
        elif isinstance(message, Pong):
            self.gateway.messages.put(message)

    def _dial(self, asked: DialAsked) -> None:
        remote = next(site for site in self.view.sites if site.site == asked.site)
        try:
            with socket.create_connection((remote.host, remote.data_port), 3) as connection:
                set_link_options(connection)
                self.send(DialEnded(asked.call), [connection.fileno()])
        except OSError as error:
            self.send(DialEnded(asked.call, error.errno or 0, str(error), isinstance(error, TimeoutError)))

    def send(self, message: Any, descriptors: list[int] | None = None) -> None:
        with contextlib.suppress(Unreachable):
            self.gateway.channel.send(TO_GATEWAY.pack(message), descriptors or [])

    def show(self, **changes: Any) -> None:
        """Change the view, and wait until the gateway has it."""
        before, self.view = self.view, replace(self.view, **changes)
        self.send(replacing(before, self.view))
        self._settle()

    def configure(self, **changes: Any) -> None:
        """Send the gateway its first settings with these changes, and wait until it has them."""
        self.send(replace(self.settings, **changes))
        self._settle()

    def _settle(self) -> None:
        """Wait until the gateway has taken all that it was sent."""
        self.send(LivenessCheck())
        self.gateway.next(Pong)

    def start_worker(self, slot_bytes: int = 16 << 20) -> WorkerReady:
        self.worker = Peer(ONNX.worker, OnnxSettings(self.threads, **self.worker_options))
        ready: WorkerReady = self.worker.next(WorkerReady)
        self.slots = SharedSlots.create(SLOTS, slot_bytes)
        gateway_end, worker_end = doorbell_pair()
        self.worker.channel.send(
            TO_WORKER.pack(AttachGateway(SLOTS, self.slots.slot_bytes)), [worker_end.fileno(), self.slots.fileno()]
        )
        self.send(AttachWorker(0), [gateway_end.fileno(), self.slots.fileno()])
        gateway_end.close()
        worker_end.close()
        return ready

    def detach(self) -> None:
        self.held.clear()
        self.send(DetachWorker(0))

    def load(
        self, name: str, model: Path, version: str = "1", digest: bytes | None = None
    ) -> ModelLoaded | ModelRefused:
        assert self.worker is not None
        content = model.read_bytes()
        with model.open("rb") as file:
            self.worker.channel.send(
                TO_WORKER.pack(
                    LoadModel(
                        model_key(name, version), name, version, self.view.name, digest or digest_of_data(content), CPU
                    )
                ),
                [file.fileno()],
            )
        answer: ModelLoaded | ModelRefused = self.worker.next(ModelLoaded | ModelRefused)
        if isinstance(answer, ModelLoaded):
            self.held.add(answer.key)
            self.send(WorkerHolds(0, tuple(self.held)))
        return answer

    def serve(self, name: str, model: Path, version: str = "1", residency: tuple[str, ...] = ()) -> ModelLoaded:
        loaded = self.load(name, model, version)
        assert isinstance(loaded, ModelLoaded), loaded
        self.served[name] = model
        self._show_served(loaded, name, version, residency)
        return loaded

    def _show_served(self, loaded: ModelLoaded, name: str, version: str, residency: tuple[str, ...]) -> None:
        local = LocalModel(loaded.key, name, version, True, "", residency, loaded.metadata, loaded.service_us)
        known = KnownModel(loaded.key, name, version, True, residency)
        self.show(
            local=(*(m for m in self.view.local if m.key != local.key), local),
            known=(*(m for m in self.view.known if m.key != local.key), known),
        )
        self.wait_ready(name)

    def serve_code(self, name: str, source: str, processes: int = 1) -> ModelLoaded:
        """Serve a function ``answer`` in processes of its own; their output goes to the test's."""
        key, version = model_key(name, "1"), "1"
        for _ in range(processes):
            index = 1000 + len(self.code)
            peer = Peer(CODE.worker, CodeSettings(1 << 30, folder=str(self.blob_dir.parent)))
            memories = [SharedSlots.create(count, 16 << 20) for count in (1, 8)]
            self.code.append((peer, memories))
            doorbells = [doorbell_pair(), doorbell_pair()]
            (ours, theirs), (our_calls, their_calls) = doorbells
            slots, calls = memories
            self.send(
                AttachWorker(index, is_dedicated=True),
                [resource.fileno() for resource in (ours, slots, our_calls, calls)],
            )
            peer.channel.send(
                TO_WORKER.pack(AttachGateway(1, slots.slot_bytes)),
                [resource.fileno() for resource in (theirs, slots, their_calls, calls)],
            )
            for end in (*doorbells[0], *doorbells[1]):
                end.close()
            bundle = CodeBundle("serve.py", (SourceFile("serve.py", source.encode()),)).packed()
            with tempfile.TemporaryFile() as file:
                file.write(bundle)
                file.flush()
                digest = digest_of_data(bundle)
                load = LoadModel(key, name, version, self.view.name, digest, ())
                peer.channel.send(TO_WORKER.pack(load), [file.fileno()])
            loaded = peer.next(ModelLoaded | ModelRefused)
            assert isinstance(loaded, ModelLoaded), loaded
            self.send(WorkerHolds(index, (key,)))
        self._show_served(loaded, name, version, ())
        return loaded

    def serve_language(self, name: str, model: bytes, requests: int = 2) -> ModelLoaded:
        """Generate text for so many requests at once."""
        key, size = model_key(name, "1"), 1 << 20
        peer = Peer(find_worker(LANGUAGE), LanguageSettings(32 << 20, threads=1, requests=requests))
        memories = [SharedSlots.create(1, size) for _ in range(2 * requests)]
        self.code.append((peer, memories))
        with tempfile.TemporaryFile() as file:
            file.write(model)
            file.flush()
            load = LoadModel(key, name, "1", self.view.name, digest_of_data(model), ())
            peer.channel.send(TO_WORKER.pack(load), [file.fileno()])
        loaded = peer.next(ModelLoaded | ModelRefused)
        assert isinstance(loaded, ModelLoaded), loaded
        for number in range(requests):
            index, (slots, calls) = 2000 + number, memories[2 * number : 2 * number + 2]
            (ours, theirs), (our_calls, their_calls) = doorbell_pair(), doorbell_pair()
            descriptors = [resource.fileno() for resource in (ours, slots, our_calls, calls)]
            self.send(AttachWorker(index, is_dedicated=True), descriptors)
            attach = TO_WORKER.pack(AttachGateway(1, size))
            peer.channel.send(attach, [theirs.fileno(), slots.fileno()])
            for end in (ours, theirs, our_calls, their_calls):
                end.close()
            self.send(WorkerHolds(index, (key,)))
        self._show_served(loaded, name, "1", ())
        known = (replace(entry, kind_name="language") if entry.key == key else entry for entry in self.view.known)
        self.show(known=tuple(known))
        return loaded

    def unload(self, name: str, version: str = "1") -> None:
        assert self.worker is not None
        self.worker.channel.send(TO_WORKER.pack(UnloadModel(model_key(name, version))))

    def as_remote(self, **changes: Any) -> RemoteSite:
        remote = RemoteSite(
            site=self.keys.site,
            name=self.view.name,
            region="eu",
            tier="edge",
            jurisdiction=self.view.jurisdiction,
            host=self.host,
            data_port=self.data_port,
            status="alive",
            is_draining=False,
            rtt_ms=1.0,
            load=0.0,
            serving=tuple(Served(model.key, model.service_us) for model in self.view.local),
        )
        return replace(remote, **changes)

    def wait_ready(self, name: str) -> None:
        self.wait(lambda: self.get(f"/v2/models/{name}/ready")[0] == 200)

    def wait(self, condition: Any, timeout: float = 10) -> None:
        end = time.monotonic() + patient(timeout)
        while not condition():
            assert time.monotonic() < end, "condition was not met in time"
            time.sleep(0.01)

    def request(
        self, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None, timeout: float = 20
    ) -> tuple[int, dict[str, str], bytes]:
        connection = http.client.HTTPConnection(self.host, self.http_port, timeout=patient(timeout))
        try:
            sent = self.headers if headers is None else headers
            connection.request(method, path, body or None, sent)
            response = connection.getresponse()
            found = {name.lower(): value for name, value in response.getheaders()}
            return response.status, found, response.read()
        finally:
            connection.close()

    def get(self, path: str) -> tuple[int, dict[str, str], bytes]:
        return self.request("GET", path)

    def infer(
        self, name: str, content: dict[str, Any], headers: dict[str, str] | None = None
    ) -> tuple[int, dict[str, str], dict[str, Any]]:
        status, found, body = self.request(
            "POST",
            f"/v2/models/{name}/infer",
            json.dumps(content).encode(),
            {"Content-Type": "application/json", **(headers or {})},
        )
        return status, found, json.loads(body)

    def close(self) -> None:
        status = self.gateway.close()
        if self.worker is not None:
            self.worker.close()
            self.slots.close()
        for peer, memories in self.code:
            peer.close()
            for memory in memories:
                memory.close()
        assert status == 0


@contextlib.contextmanager
def open_site(keys: keystore.SiteKeys, blob_dir: Path, **options: Any) -> Iterator[ServingSite]:
    site = ServingSite(keys, blob_dir, **options)
    try:
        yield site
    finally:
        site.close()


def save_model(
    path: Path,
    nodes: list[Any],
    inputs: list[tuple[str, int, list[Any]]],
    outputs: list[tuple[str, int, list[Any]]],
    constants: list[Any] | None = None,
) -> Path:
    graph = helper.make_graph(
        nodes,
        path.stem,
        [helper.make_tensor_value_info(*item) for item in inputs],
        [helper.make_tensor_value_info(*item) for item in outputs],
        constants or [],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, str(path))
    return path


def image_model(path: Path) -> Path:
    """x [b, 3, 48, 192] FP32 -> the means of the planes, [b, 3]: shaped as a text-angle classifier."""
    return save_model(
        path,
        [helper.make_node("GlobalAveragePool", ["x"], ["pooled"]), helper.make_node("Flatten", ["pooled"], ["mean"])],
        [("x", TensorProto.FLOAT, ["b", 3, 48, 192])],
        [("mean", TensorProto.FLOAT, ["b", 3])],
    )


def times_model(folder: Path, factor: int) -> Path:
    """Multiplies ``x`` by a constant."""
    return save_model(
        folder / f"times{factor}.onnx",
        [helper.make_node("Mul", ["x", "by"], ["y"])],
        [("x", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        [helper.make_tensor("by", TensorProto.FLOAT, [1], [float(factor)])],
    )


def endless_model(path: Path, least: int = 0) -> Path:
    """n INT64 -> sum over n rounds of a loop, but at least so many: runs as long as asked."""
    body = helper.make_graph(
        [
            helper.make_node("Identity", ["go"], ["go_out"]),
            helper.make_node("Add", ["total", "total"], ["doubled"]),
            helper.make_node("Sub", ["doubled", "total"], ["same"]),
            helper.make_node("Identity", ["same"], ["total_out"]),
        ],
        "body",
        [
            helper.make_tensor_value_info("i", TensorProto.INT64, []),
            helper.make_tensor_value_info("go", TensorProto.BOOL, []),
            helper.make_tensor_value_info("total", TensorProto.FLOAT, [1000]),
        ],
        [
            helper.make_tensor_value_info("go_out", TensorProto.BOOL, []),
            helper.make_tensor_value_info("total_out", TensorProto.FLOAT, [1000]),
        ],
    )
    start = helper.make_tensor("start", TensorProto.FLOAT, [1000], [1.0] * 1000)
    return save_model(
        path,
        [
            helper.make_node("Max", ["n", "least"], ["many"]),
            helper.make_node("Squeeze", ["many"], ["rounds"]),
            helper.make_node("Loop", ["rounds", "", "start"], ["total"], body=body),
        ],
        [("n", TensorProto.INT64, [1])],
        [("total", TensorProto.FLOAT, [1000])],
        [start, helper.make_tensor("least", TensorProto.INT64, [1], [least])],
    )
