"""A ward in Germany whose frames and requests hold canaries, with a neighbour in Germany and a hub in the US.

Figures cannot carry a canary. So the search for them takes each warning that the ward's operator sees, and each number
that stands beside the name of its source or data sets.
"""

import base64
import contextlib
import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from canary_cluster import Site, Watched, canaries, watched
from daemon_cluster import wait_for
from PIL import Image
from streams.stream_sites import apply_stream, push_code, row_of, store_visitors, table

from agent.foundation.errors import Malformed
from agent.wire.history_points import Curve, LiveCurve
from agent.wire.messagepack_codec import unpack
from tests.unit.drivers.small_model_server import SmallModelServer

MARK = "Canarysouth"
PATIENT = f"{MARK}Patient"
BOUND = {"source": ("bed",), "dataset": ("frames", "visits")}
"""``frames`` has no restriction of its own, only that of its samples' source."""
WARNINGS = ("stream input", "samples")
SHADE = """
from PIL.Image import Image

def answer(image: Image) -> str:
    if image.height == 1:
        raise ValueError(image.convert("L").tobytes().decode())
    return "fall"
"""
RISK = "def answer(patient: str, age: float) -> str:\n    print(patient)\n    return {}"
TEACHER = "def answer(patient: str, age: float) -> str:\n    raise ValueError(patient)"
CODE = table("serving.code", allowed="signers", processes=1)
CONSENT = table("snapshots", sources=["*"]) + table("remote_access", sites=["north"], sources=["*"], datasets=["*"])
"""The hub is abroad, so the residency must overrule this."""
FRAMES = table("datasets.frames", collect="shade", samples_per_day=1_000_000)


@contextlib.contextmanager
def ward(folder: Path, commit: str = "") -> Iterator[tuple[Watched, SmallModelServer]]:
    """Start the sites, and a server that is both the ward's upstream and the hub's webhook."""

    def refuse(handler) -> None:
        prompt = next(body for _, _, body in reversed(server.asked) if "messages" in body)
        handler.answer(500, {"error": {"message": f"cannot read {prompt['messages']}"}})

    def settings(site: Site) -> str:
        if site.name != "south":
            return table("alerts", webhook=f"{server.url}/hook", after_s=0) * (site.name == "north")
        (site.folder / "bed").mkdir()
        visits = {"collect": "risk", "teacher": "teacher", "samples_per_day": 1_000_000, "feedback_days": 1}
        return (
            CODE
            + FRAMES
            + table("alerts", after_s=0)
            + CONSENT * (not commit)
            + table("upstreams.big", url=server.url)
            + table("sources.bed", url=site.folder / "bed", residency=["DE"])
            + table("datasets.visits", residency=["DE"], random_feedback=True, **visits)
        )

    with SmallModelServer("big") as server, watched(folder, commit, settings, hub_in="US") as cluster:
        server.routes = {"/v1/hook": lambda handler: handler.answer(200, {}), "/v1/chat/completions": refuse}
        yield cluster, server


def post(site: Site, path: str, body: dict, request_id: str = "chat") -> tuple[int, str]:
    headers = {"Content-Type": "application/json", "Atoll-Request-Id": request_id}
    headers |= {"Atoll-Residency": "DE"} if site.name == "west" else {}
    request = urllib.request.Request(f"http://{site.http}{path}", json.dumps(body).encode(), headers)
    try:
        response = urllib.request.urlopen(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def treat_patients(cluster: Watched, server: SmallModelServer) -> None:
    """Let a stream, a teacher, a comparison and an upstream work on the canaries, and fail on them."""
    hub, site, _ = cluster.sites

    def until(what, ask):
        return wait_for(ask, 90, what, [site])

    def learned(name):
        return next(row for row in site.get("/1/own-learning")["datasets"] if row["dataset"] == name)

    for name, code in {"shade": SHADE, "risk": RISK.format('"well"'), "teacher": TEACHER}.items():
        push_code(hub, name, code, "--sites", "south", "--no-check")
    hub.cli("model", "push", "big", "--upstream", "big", "--name", "big", "--sites", "south", "--no-check")
    apply_stream(hub, "falls", source="bed", model="shade")
    until("the data sets are open", lambda: learned("frames"))
    (site.folder / f"bed/{MARK}Damaged.png").write_bytes(b"\x89PNG\r\n\x1a\n and no more")
    for number in range(3):
        Image.new("L", (32, 32), 100 * number).save(site.folder / f"bed/{MARK}Frame{number}.png")
    until("frames are kept", lambda: row_of(site, "falls", "bed")["analysed"] == 3 and learned("frames")["samples"])
    Image.frombytes("L", (len(MARK), 1), MARK.encode()).save(site.folder / f"bed/{MARK}Last.png")
    until("the operator sees the error", lambda: MARK in site.get("/1/own-streams")["streams"][0]["problem"])

    rollout = table("deployment.risk.rollout", better_on="visits", observe_s=1, waves=[100])
    hub.cli("apply", "-", "--yes", text=table("deployment.risk", version="1", sites=["south"]) + rollout)
    until("an answer", lambda: post(site, "/v2/models/risk/ask", {"patient": PATIENT, "age": 70}, "first")[0] == 200)
    until("the teacher fails", lambda: learned("visits")["problems"])
    push_code(hub, "risk", RISK.format("patient"), "--version", "2", "--no-check")
    numbers = iter(range(10_000))

    def is_compared():
        post(site, "/v2/models/risk/ask", {"patient": PATIENT, "age": (age := next(numbers))}, visit := f"visit-{age}")
        post(site, "/v2/models/risk/feedback", {"id": visit, "label": f"{MARK}Diagnosis"})
        (comparison,) = learned("visits")["comparisons"]
        assert comparison["labels"] or comparison["unlabelled"], learned("visits")
        return True

    until("the versions are compared", is_compared)
    chat = {"model": "big", "messages": [{"role": "user", "content": f"{MARK}Prompt"}]}
    until("the upstream quotes the prompt", lambda: MARK in post(site, "/v1/chat/completions", chat)[1])

    # The neighbour has no source or data set: only the label restricts its counts.
    neighbour = cluster.sites[2]
    until("a forwarded answer", lambda: post(neighbour, "/v2/models/risk/ask", {"patient": "", "age": 1})[0] == 200)

    def stage_seen_at(viewer):
        return viewer.get("/1/rollouts")["rollouts"][0]["waves"][0][0]["stage"]

    until("the neighbour sees the comparison", lambda: stage_seen_at(neighbour) in ("comparing", "declined"))
    if stage_seen_at(hub) in ("comparing", "declined"):
        cluster.got.append(("the rollout", json.dumps({"verdict": stage_seen_at(hub)}).encode(), ""))

    # This alert tells nothing of a patient. Once it has come, so have all earlier ones.
    apply_stream(hub, "last", source="bed", model="shade", sink="missing")
    until("an alert", lambda: "sinks.missing" in str(server.asked))
    store_visitors(site, "bed", 7, ["DE"])
    cluster.got += [("alerts", json.dumps(body).encode(), "") for path, _, body in server.asked if "hook" in path]


def warnings_of(site: Site) -> list[str]:
    """The beginnings of the warnings that the operator sees about the data."""
    checks = [check for check in site.get("/1/doctor")["checks"] if check["check"] in WARNINGS]
    assert {check["check"] for check in checks} == {*WARNINGS}
    return [check["evidence"].partition(":")[0] for check in checks]


def places_with_figures(got: list[tuple[str, bytes, str]], warnings: list[str]) -> set[str]:
    """Where one of the warnings, or a figure of the ward's data, was seen."""
    places = {place for place, content, _ in got if any(text.encode() in content for text in warnings)}
    for place, content, _ in got:
        with contextlib.suppress(ValueError):
            places |= {place} if _has_figure(json.loads(content)) else set()
    return places


def _has_requests(packed: bytes) -> bool:
    """Whether an answer to the question ``history`` or ``live-requests`` shows any."""
    try:
        return any(point.own.count for _, point in unpack(Curve, packed).points)
    except Malformed:
        live = unpack(LiveCurve, packed)
        return bool(live.models) or any(requests.count for _, requests in live.steps)


def _has_figure(value, *, is_bound: bool = False) -> bool:
    match value:
        case {"curve": curve}:
            return _has_requests(base64.b64decode(curve))
        case {"requests": count, "p99_ms": _}:  # all requests are bound to Germany
            return bool(count)
        case {"verdict": str()}:
            return True
        case dict():
            is_bound |= any(value.get(key) in names for key, names in BOUND.items())
            # A comparison begins when an admin publishes a version.
            parts = ((key, part) for key, part in value.items() if key != "begun_s")
            return any(_has_figure(part, is_bound=is_bound) for key, part in parts)
        case list():
            return any(_has_figure(part, is_bound=is_bound) for part in value)
    return is_bound and type(value) in (int, float) and value != 0


def kept_canaries(site: Site) -> dict[str, set[bytes]]:
    """The canaries in the files of the site's state folder."""
    kept = {}
    for path in site.state_dir.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and (seen := canaries(site.name).findall(path.read_bytes())):
                kept[str(path.relative_to(site.state_dir))] = {*seen}
    return kept


def forget_and_move(cluster: Watched) -> dict[str, list[str]]:
    """Forget the patient, and move the ward to the US; return the files that each step should have cleared."""
    hub, site, _ = cluster.sites

    def files_with(text):
        return [name for name, seen in kept_canaries(site).items() if text in str(seen)]

    assert files_with(PATIENT)
    wait_for(lambda: site.get("/1/own-learning")["datasets"], 60, "the data sets are open", [site])
    site.cli("dataset", "forget", "visits", "--where", f"patient={PATIENT}")
    left = {"erasure": files_with(PATIENT)}
    site.configure(site.discovery + CODE + FRAMES)
    site.cli("reload")
    abroad = hub.json("logs", "south", "--lines", "5000")
    assert abroad["is_withheld"], "the removed source still restricts the log"
    assert not [record for record in abroad["records"] if record["process"] in ("streams", "learning")]
    site.cli("site", "consent", "US")
    cluster.ask(hub, "site", "move", "south", "--jurisdiction", "US", "--yes")
    wait_for(lambda: site.get("/1/status")["jurisdiction"] == "US", 60, f"the move: {cluster.got[-1]}", [site])
    pictures = [path.name for path in site.state_dir.rglob("*") if path.suffix in (".png", ".jpg")]
    return left | {"move": files_with(MARK) + pictures}
