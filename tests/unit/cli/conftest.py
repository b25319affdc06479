"""A site with canned answers behind a real admin socket, and the command line as a function."""

import asyncio
import base64
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, TypeVar

import pytest
from aiohttp import web

from agent import __version__
from agent.cli.main import main
from agent.daemon.api.http_server import AdminServer
from agent.daemon.api.json_bodies import Json
from agent.daemon.health.drain import Drain
from agent.daemon.jobs import result_routes
from agent.daemon.jobs.code_approval import AdminCode
from agent.daemon.jobs.committees import AdminCommittees
from agent.daemon.jobs.inclusion_audit import AdminInclusionAudit
from agent.daemon.models.publish_preflight import AdminPublishing
from agent.daemon.models.rollout_status import AdminRollouts
from agent.daemon.storage.catalog_listing import AdminCatalog
from agent.daemon.trust.join_server import TokenRequest
from agent.daemon.trust.log_commands import AdminTrust
from agent.daemon.upgrades.status import AdminUpgrade
from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.drivers.system import keystore
from agent.features.alerts.daemon.alerting import Alerting
from agent.foundation.errors import AtollError, NotFound
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.catalog.deployment_impact import list_shared_files
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.federation.job_spec import JobSpec
from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import check_author, check_document, sign_packed
from agent.wire.answers.blobs import StoredBlob
from agent.wire.answers.catalog import DocumentRow, SubmittedDocument
from agent.wire.answers.jobs import JobRow
from agent.wire.catalog_documents import Body, Deployment, Document, Job, Key, ModelVersion, Stamp, Submitter
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.limits import CHUNK_BYTES
from agent.wire.messagepack_codec import unpack
from tests.unit.cli.fake_trust import PASS, FakeTrust
from tests.unit.daemon.fake_admin_routes import basic_routes

T = TypeVar("T")
SITE = "ab" * 32


def batches(data: bytes) -> Iterator[bytes]:
    return (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))


def _row(job: str, **more: Any) -> Json:
    return {
        "id": job,
        "recipe": "mnist-2nn",
        "dataset": "mnist",
        "state": "running",
        "epoch": 1,
        "round": 1,
        "rounds": 3,
        "aggregator": "berlin",
        "reason": "",
        **more,
    }


class CannedSite:
    """Answers what the test has set; takes documents as the daemon would, signature included."""

    def __init__(self) -> None:
        self.error: AtollError | None = None
        self.asked: list[object] = []
        self.conflicts: list[str] = []
        self.bodies: list[Body] = []
        self.known: list[Body] = []
        self.older_sites: list[str] = []
        """Content of the catalog."""
        self.author = ""
        self.author_key = None
        """The author of all documents."""
        self.rollout_rows: list[Json] = []
        self.settings_rows: list[Json] = []
        self.upgrade_row: Json = {"version": "0.1.0", "release": None}
        self.committee_calls: list[tuple[Any, ...]] = []
        self.inclusion_findings: list[str] = []
        self.job_troubles: Json = {}
        self.standing = "training"
        self.results: dict[str, Path | AtollError] = {}
        """A job's result, by part."""
        self.blob_rows: list[Json] = []
        self.blob_bytes_max = 0
        self.stamps: list[Stamp] = []
        self.admin_keys: dict[bytes, Any] = {}
        self.acceptance = ""
        self.losing: list[str] = []
        """Sites that would lose a model by whatever is planned."""
        self.trial_error: AtollError | None = None
        self.refused_golden = ""
        """The only golden question that causes ``trial_error``; empty: it has another cause."""
        self.reason_elsewhere = ""
        self.damaged: set[str] = set()
        self.model_states: list[tuple[str, str]] = [("fetching", ""), ("ready", "")]
        self.blob = b""
        self.changes: list[Json] = []
        self.http = "127.0.0.1:1"
        self.state = "ready"
        self.version = __version__
        self.clock_ahead_s = 0.0
        self.reasons: list[str] = []
        self.alert_results: list[Json] = []

    async def status(self) -> Json:
        return self.state_now()

    def state_now(self) -> Json:
        if self.error is not None:
            raise self.error
        return {
            "site": SITE,
            "name": "berlin",
            "cluster": "cd" * 32,
            "region": "eu-central",
            "tier": "edge",
            "jurisdiction": "DE",
            "version": self.version,
            "uptime_s": 4000.0,
            "state": self.state,
            "reasons": self.reasons,
            "members": {"alive": 3, "suspect": 0, "dead": 1, "left": 0},
            "processes": [
                {"name": "gateway", "pid": 7, "state": "up", "restarts": 0, "rss_bytes": 50 << 20},
                {"name": "model", "pid": None, "state": "down", "restarts": 2, "rss_bytes": None},
                {
                    "name": "model-worker-1",
                    "pid": 9,
                    "state": "running",
                    "restarts": 4,
                    "rss_bytes": 80 << 20,
                    "worker": 1,
                    "is_up": True,
                    "device": "2",
                    "providers": ["CUDAExecutionProvider"],
                    "models": 3,
                    "loading": 1,
                    "runtime": "onnxruntime 1.31.1",
                    "sandbox": "landlock 7, seccomp",
                },
            ],
            "hardware": {"profile": "generic", "why": "nothing matched", "providers": ["CPU"]},
            "models": [{"name": "m", "version": str(i), "state": "ready", "reason": ""} for i in range(9)],
            "jobs": [_row("digits-00000001")],
            "certificate": {
                "begins_at": 1.9e9,
                "expires_at": 2e9,
                "renew_at": 1.95e9,
                "renewed_by": "rome",
                "problem": "",
            },
            "http": self.http,
            "store": [],
        }

    def members(self) -> list[Json]:
        one = {
            "site": SITE,
            "name": "berlin",
            "tier": "edge",
            "region": "eu-central",
            "jurisdiction": "DE",
            "status": "alive",
            "rtt_ms": None,
            "rtt_is_estimated": False,
            "load": 0.25,
            "endpoint": "127.0.0.1:7411",
            "serving": ["m:1"],
            "incarnation": 5,
            "self": True,
        }
        other = {**one, "name": "evil\x1b[2J", "rtt_ms": 12.34, "rtt_is_estimated": True}
        other |= {"self": False, "status": "dead"}
        return [one, other]

    def summary(self, *_: object) -> Json:
        """As an older agent, which knows neither filters nor sums."""
        return {"members": self.members()}

    def peers(self) -> list[Json]:
        return [
            {
                "source": "seed",
                "target": "10.0.0.9:7411",
                "site": None,
                "name": None,
                "outcome": "failed",
                "reason": "connection refused",
                "mend": "is the agent there running?",
                "last_at": 1.0,
                "next_at": 2.0,
                "attempts": 4,
            }
        ]

    def models(self, _name: str = "") -> list[Json]:
        state, reason = self.model_states[0]
        if len(self.model_states) > 1:
            self.model_states.pop(0)
        placed = [(body.model, body.version) for body in self.bodies if isinstance(body, Deployment)]
        return [
            {
                "name": body.name,
                "version": body.version,
                "digest": body.manifest.hex(),
                "bytes": body.bytes,
                "residency": list(body.residency),
                "source": body.source,
                "deployed": body in self.bodies or (body.name, body.version) in placed,
                "is_retired": body.is_retired,
                "sites": [{"name": "berlin", "state": state, "reason": reason, "service_us": 10}],
            }
            for body in {key_of(body): body for body in (*self.known, *self.bodies)}.values()
            if isinstance(body, ModelVersion)
        ]

    async def jobs(self) -> list[JobRow]:
        return [JobRow.read(_row("digits-00000001"))]

    async def with_wait(self, row: JobRow) -> JobRow:
        return row

    async def job(self, job: str, **_page: int) -> Json:
        if job != "digits-00000001":
            raise NotFound(f"no job {job}", mend="`atoll job list` shows them")
        counted = [{"site": SITE, "name": "berlin", "samples": 600, "update": "ef" * 32}]
        return _row(
            job,
            committee=["berlin", "paris", "rome"],
            value={"round": 1, "parameters": "12" * 32},
            **self.job_troubles,
            participants=[{"site": SITE, "name": "berlin", "state": self.standing, "reason": ""}],
            rounds_done=[
                {
                    "round": 1,
                    "epoch": 1,
                    "aggregator": "berlin",
                    "parameters": "12" * 32,
                    "committed_at": 1.7e9,
                    "counted": counted,
                    "accuracy": 0.875,
                    "loss": 0.5,
                }
            ],
        )

    async def result(self, job: str, part: result_routes.Part) -> Path:
        self.asked.append(("result", job, part))
        found = self.results[part]
        if isinstance(found, AtollError):
            raise found
        return found

    async def checkpoint(self, job: str) -> result_routes.Checkpoint:
        """The file ``results["checkpoint"]``, as that of round 1."""
        self.asked.append(("checkpoint", job))
        if (path := self.results.get("checkpoint")) is None:
            raise NotFound(f"{job} has no checkpoint")
        content = FileOfParts(b"", [FilePart(path, 0, path.stat().st_size)])
        return result_routes.Checkpoint(1, bytes.fromhex("12" * 32), content, path.open("rb"))

    def explain(self, model: str, residency: Sequence[str], application: str) -> Json:
        here = {"site": "abababab", "name": "berlin", "is_local": True, "jurisdiction": "DE"}
        away = {"site": "cdcdcdcd", "name": "boston", "is_local": False, "jurisdiction": "US"}
        return {
            "model": model,
            "version": "1",
            "model_residency": [],
            "request_residency": list(residency),
            "policies": [f"of-{application}"] if application != "local" else [],
            "chosen": "berlin",
            "candidates": [
                {
                    **here,
                    "predicted_ms": 1.5,
                    "rtt_ms": 0.0,
                    "queue_ms": 0.5,
                    "service_ms": 1.0,
                    "penalty_ms": 0.0,
                    "breaker": "closed",
                    "held": "",
                }
            ],
            "removed": [{**away, "removed_by": "US is not in the request's label"}],
        }

    async def doctor(self) -> list[Json]:
        return [{"check": "gossip", "ok": True, "evidence": "3 members answer", "mend": ""}]

    def stamp(self) -> Stamp:
        return Stamp(1_700_000_000_000, 4)

    def clock(self) -> Json:
        return {"clock_ahead_s": self.clock_ahead_s, "clocks_heard": 2}

    def documents(self, kind: str, name: str) -> list[DocumentRow]:
        rows = [(key_of(body), base64.b64encode(BODIES.pack(body)).decode()) for body in self.known]
        return [
            DocumentRow(
                kind=key.kind,
                name=key.name,
                wall_ms=1,
                count=0,
                author=self.author,
                body=b,
                signature=self._signature(base64.b64decode(b)),
            )
            for key, b in rows
            if kind in ("", key.kind) and name in ("", key.name)
        ]

    def _signature(self, body: bytes) -> str:
        key = self.author_key
        return sign_packed(key, Stamp(1, 0), body).signature.hex() if key else ""

    async def history(self, key: Key) -> list[Json]:
        return self.documents(key.kind, key.name)

    async def audit(self, job: str) -> Json:
        row = {
            "round": 1,
            "update": "ef" * 32,
            "samples": 600,
            "standing": "counted",
            "among": 2,
            "epoch": 1,
            "aggregator": "berlin",
        }
        return {"job": job, "round": 1, "checked": 1, "findings": self.inclusion_findings, "rows": [row]}

    async def replace(self, job: str, gone: str, by: str) -> Json:
        self.committee_calls.append(("replace", job, gone, by))
        return {"committee": ["berlin", "paris", by]}

    async def recover(self, job: str, members: tuple[str, ...]) -> Json:
        self.committee_calls.append(("recover", job, members))
        return {"committee": list(members), "epoch": 2**20 + 2, "round": 4}

    def rollouts(self, model: str) -> list[Json]:
        return [row for row in self.rollout_rows if model in ("", row["model"])]

    async def show_older_sites(self, _):
        return web.json_response({"older": self.older_sites})

    async def show_settings(self, _):
        return web.json_response({"documents": self.settings_rows})

    def upgrade(self) -> Json:
        return self.upgrade_row

    def _submitters(self) -> list[Submitter]:
        return [body for body in self.known if isinstance(body, Submitter)]

    async def submit(self, documents: Sequence[bytes]) -> list[SubmittedDocument]:
        results = []
        for data in documents:
            document = unpack(Document, data)
            body = check_document(document, self.admin_keys, self._submitters())
            self.bodies.append(body)
            self.stamps.append(document.stamp)
            kind = key_of(body).kind
            results.append(SubmittedDocument(kind=kind, name="x", accepted=not self.acceptance, reason=self.acceptance))
        return results

    async def job_warning(self, job: Job) -> str:
        return "this site has no 'wein', but 'weine'" if job.dataset == "wein" else ""

    async def choose_protection(self, _raw: Json, spec: JobSpec) -> tuple[JobSpec, str]:
        return spec, ""

    async def draft_job(self, spec: JobSpec, _start_job: str = "", _needs: int = 0) -> Job:
        return spec.job(identifier=JobId(f"{spec.name}-00000001"), committee=(SiteId(b"\1" * 32),))

    async def test(self) -> list[Json]:
        """Of alerts."""
        return self.alert_results

    async def blobs(self) -> Json:
        return {
            "blobs": self.blob_rows,
            "used_bytes": sum(row["bytes"] for row in self.blob_rows),
            "bytes_max": self.blob_bytes_max,
            "free_bytes": 5 << 30,
            "reserve_bytes": 64 << 20,
        }

    async def collect(self, _spared: object) -> list[str]:
        self.asked.append("collect")
        return [row["digest"] for row in self.blob_rows if row["standing"] == "unnamed"]

    async def store_blob(self, stream: AsyncIterator[bytes], _size: int) -> StoredBlob:
        self.blob = b"".join([part async for part in stream])
        digest = digest_of(encode(build(batches(self.blob))))
        return StoredBlob(digest=digest.hex(), bytes=len(self.blob))

    def placed(self, model: str) -> Json:
        bodies = {key_of(body): body for body in reversed(self.known)}
        deployment = bodies.get(Key("deployment", model))
        version = None
        if isinstance(deployment, Deployment):
            version = bodies.get(Key("model", f"{model}:{deployment.version}"))
        return {
            "deployment": None if deployment is None else base64.b64encode(BODIES.pack(deployment)).decode(),
            "golden": version.golden if isinstance(version, ModelVersion) else "",
            "residency": list(version.residency) if isinstance(version, ModelVersion) else [],
        }

    def check_intent(self, author: bytes, kind: str, _labels: Sequence[str]) -> None:
        check_author(author, kind, self.admin_keys, self._submitters())

    def signer_scope(self, _author, _query):
        return {}

    def warnings(self, bodies):
        versions = [body for body in self.known if isinstance(body, ModelVersion)]
        given = [body for body in bodies if isinstance(body, ModelVersion)]
        others = [old for old in versions if key_of(old) not in map(key_of, given)]
        return [text for version in given for text in list_shared_files(version, others, ())]

    async def affected_holdings(self, _bodies, _plans):
        return []

    def plan(self, bodies: Sequence[Body]) -> list[Json]:
        """Berlin alone is alive; it is in DE."""
        labels = {(b.name, b.version): b.residency for b in bodies if isinstance(b, ModelVersion)}
        rows = []
        for body in bodies:
            if isinstance(body, Deployment):
                label = labels.get((body.model, body.version), ())
                selects = "berlin" in (body.sites or ("berlin",)) and "DE" in (label or ("DE",))
                expected = ["berlin"] if selects else []
                rows.append({"model": body.model, "expected": expected, "losing": self.losing})
                rows[-1]["conflicts"] = self.conflicts
        return rows

    async def reason(self, site: str, model: str) -> str:
        self.asked.append(("reason", site, model))
        return self.reason_elsewhere

    async def verify(self, digest: Digest) -> bool:
        self.asked.append(("verify", digest.hex()))
        return digest.hex() not in self.damaged

    def code(self) -> list[Json]:
        return []

    async def bundle(self, digest: str) -> Json:
        files = [{"path": "serve.py", "content": "cHJpbnQoKQo="}]
        return {"digest": digest, "main": "serve.py", "needs": [], "classes": {}, "arguments": "", "files": files}

    async def decide(self, digest: str, *, is_approved: bool) -> Json:
        self.asked.append(("approved" if is_approved else "revoked", digest))
        return {"digest": digest, "approved": is_approved, "jobs": [], "models": []}

    async def check(self, version: ModelVersion) -> Json:
        self.asked.append(("check", version.name, version.version, version.golden))
        if self.trial_error is not None and self.refused_golden in ("", version.golden):
            raise self.trial_error
        return {"providers": ["CPUExecutionProvider"], "service_us": 10}

    async def create_token(self, request: TokenRequest) -> str:
        self.asked.append(request)
        return "atoll1.canned"

    def warning(self) -> str:
        return ""

    async def renew(self) -> Json:
        self.asked.append("renew")
        if self.error is not None:
            raise self.error
        return {"expires_at": 2e9, "renewed_by": "rome"}

    def release(self, model: str) -> Json:
        self.asked.append(("release", model))
        name, _, version = model.partition(":")
        state = "refused" if name == "bad" else "ready"
        return {"name": name, "version": version, "state": state, "reason": "it crashed"}

    async def control(self, model: str, _who: str, *, is_load: bool) -> None:
        self.asked.append(("load" if is_load else "unload", model))

    async def leave(self) -> None:
        self.asked.append("leave")

    async def stop(self) -> None:
        self.asked.append("stop")

    async def watch_job(self, job: str) -> AsyncIterator[Json]:
        await self.job(job)
        for change in self.changes:
            yield change


class LoopThread:
    """An event loop of its own, so that the blocking command line can talk to a server."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(10)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@dataclass(frozen=True)
class Outcome:
    code: int
    out: str
    err: str


Atoll = Callable[..., Outcome]


@pytest.fixture
def loop_thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def canned() -> CannedSite:
    return CannedSite()


@pytest.fixture
def socket_path(canned: CannedSite, loop_thread: LoopThread, tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "agent.sock"
    more = (
        *AdminCatalog.routes(canned),
        *AdminRollouts.routes(canned),
        web.get("/1/settings/rollouts", canned.show_settings),
        web.get("/1/applications/sites", canned.show_older_sites),
        *AdminUpgrade.routes(canned),
        *basic_routes(canned),
        *AdminCommittees.routes(canned),
        *AdminInclusionAudit.routes(canned),
        *AdminPublishing.routes(canned),
        *Alerting.routes(canned),
        *AdminCode.routes(canned),
        *result_routes.routes(canned),
        *Drain(tmp_path, canned.asked.append).routes(),
    )
    server = loop_thread.run(AdminServer.start(path, more))
    yield path
    loop_thread.run(server.close())


@pytest.fixture
def serve_http() -> Iterator[Callable[[type[BaseHTTPRequestHandler]], int]]:
    """Starts an HTTP server on loopback with a handler, and returns its port."""

    def serve(handler: type[BaseHTTPRequestHandler]) -> int:
        server = stack.enter_context(HTTPServer(("127.0.0.1", 0), handler))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(server.shutdown)
        return server.server_port

    with ExitStack() as stack:
        yield serve


@pytest.fixture
def bare(capsys: pytest.CaptureFixture[str]) -> Atoll:
    """The command line, with nothing added."""

    def run(*arguments: object) -> Outcome:
        capsys.readouterr()
        try:
            code = main([str(argument) for argument in arguments])
        except SystemExit as error:
            code = int(error.code or 0)
        out, err = capsys.readouterr()
        return Outcome(code, out, err)

    return run


@pytest.fixture
def atoll(bare: Atoll, socket_path: Path) -> Atoll:
    """The command line, asking the canned site."""
    return lambda *arguments: bare("--socket", socket_path, *arguments)


@pytest.fixture(scope="session")
def founded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A site founded by ``atoll init``: its settings file."""
    folder = tmp_path_factory.mktemp("founded")
    (folder / "pass").write_text("correct horse battery\n")
    config = folder / "atoll.toml"
    code = main(
        [
            *("init", "--config", str(config), "--state-dir", str(folder / "state")),
            *("--name", "berlin", "--region", "eu-central", "--tier", "core"),
            *("--jurisdiction", "DE", "--passphrase-file", str(folder / "pass")),
        ]
    )
    assert code == 0
    return config


@pytest.fixture
def admin_of(canned: CannedSite) -> Callable[[Path], None]:
    """Let the canned site know the admin key of a founded one."""
    from agent.drivers.system.keystore import load_admin  # noqa: PLC0415

    def trust(config: Path) -> None:
        key = load_admin(config.parent / "state" / "identity" / "admin.key").public_key()
        canned.admin_keys[key_id(key)] = key

    return trust


@pytest.fixture
def fake_trust(founded: Path) -> FakeTrust:
    return FakeTrust(keystore.load(founded.parent / "state" / "identity"))


@pytest.fixture
def trust_atoll(
    fake_trust: FakeTrust, canned: CannedSite, loop_thread: LoopThread, bare: Atoll, founded: Path, tmp_path: Path
) -> Iterator[Atoll]:
    """The command line, asking a site with this trust log; settings and keys are berlin's."""
    path = tmp_path / "fake_trust.sock"
    routes = [*basic_routes(canned), *AdminCatalog.routes(canned), *AdminTrust.routes(fake_trust)]
    server = loop_thread.run(AdminServer.start(path, routes))
    yield lambda *words: bare("--socket", path, "--config", founded, *words)
    loop_thread.run(server.close())


@pytest.fixture
def root_pass(tmp_path: Path) -> tuple[object, ...]:
    file = tmp_path / "pass"
    file.write_text(f"{PASS}\n")
    return ("--passphrase-file", file)
