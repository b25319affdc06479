"""Each routine operation against each declared holding, on a hub and two shops behind NAT.

``Fleet`` has a method ``has_KIND`` for every kind, which tries the thing as its user would. After an operation, each
thing must still work, unless the operation has warned of it. The hub is restored too, and then replaced.
"""

import base64
import csv
import json
import os
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import get_args

import pytest
from daemon_cluster import check_not_failed, wait_for
from nat_networks import NEEDS_ROUTERS, internet
from onnx import TensorProto, helper
from streams.stream_sites import store_visitors

from agent.config.holding_kinds import KINDS, Operation
from agent.wire.history_points import Curve
from agent.wire.messagepack_codec import unpack

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(900)]

SHOP = """
[serving]
workers = 1
[serving.code]
processes = 1
[sources.door]
url = "{folder}/frames"
[snapshots]
sources = ["door"]
[sinks.office]
url = "http://127.0.0.1:9/closed"
[datasets.sales]
path = "{folder}/sales.csv"
code = "signers"
"""
LEARNING = """
[datasets.visits]
collect = "risk"
teacher = "oracle"
feedback_days = 1
samples_per_day = 1000000
[datasets.customers]
path = "{folder}/customers.csv"
privacy.epsilon_total = 5.0
"""
STREAM = '[stream.brightness]\nsource = "door"\nmodel = "{}"\nevents = "all"\nmotion = false\nsink = "office"\n'
MODEL = 'def answer(age: float) -> dict:\n    return {"label": "%s", "score": 0.9}\n'
TRAINER = """import torch
def model():
    return torch.nn.Linear(1, 1)
def load(table):
    return table["x"][:, None], table["y"][:, None]
"""
JOB = """name = "daily"
code = "daily.py"
dataset = "sales"
rounds = 1
sites_min = 2
repeat = { labels_new = 20, hours_min = 0 }
"""
OMITTED = {"events", "snapshots", "awaited_feedback", "history"}
"""What every backup leaves out."""
LINES = {"entrance": [[0.0, 0.5], [1.0, 0.5]]}


def post(site, path, content, request_id="request"):
    """Return the status and the answering site of a request from the site's own machine."""

    def send():
        with closing(HTTPConnection("127.0.0.1", 8000, timeout=120)) as connection:
            headers = {"Content-Type": "application/json", "Atoll-Request-Id": request_id}
            connection.request("POST", f"/v2/models/{path}", json.dumps(content), headers)
            with connection.getresponse() as response:
                return response.status, response.headers["Atoll-Served-By"]

    with ThreadPoolExecutor(1, initializer=site.machine.enter) as thread:
        return thread.submit(send).result()


def ask(site, model="risk", request_id="request"):
    return post(site, f"{model}/ask", {"age": random.uniform(18, 90)}, request_id)


@contextmanager
def application_at(site):
    """Send requests throughout the block; none may fail."""
    ended = threading.Event()

    def run():
        while not ended.wait(0.5):
            assert ask(site)[0] == 200

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            ended.set()
        running.result()


def said_by(site, *words, code=0, text=""):
    done = site.cli(*map(str, words), ok=False, text=text, timeout_s=180)  # a move waits for a restart
    assert bool(done.returncode) == bool(code), done.stderr + done.stdout
    print(f"$ atoll {' '.join(map(str, words))}\n{done.stderr}{done.stdout}")  # noqa: T201 - for a failure's report
    return done.stderr + done.stdout


def named_in(said, operation):
    """The kinds of which an operation has said what becomes of them."""
    return {
        name
        for name, kind in KINDS.items()
        if (consequence := kind.outcome(operation).text)
        and any(
            consequence in line and (kind.title in line or (kind.statement and kind.statement.format("") in line))
            for line in said.splitlines()
        )
    }


def harmed_in(said, operation):
    return {name for name in named_in(said, operation) if KINDS[name].outcome(operation).action == "warn"}


class Fleet:
    """``shop`` holds something of every kind that a shop can hold."""

    def __init__(self, net):
        self.folder, self.checked = net.folder, set()
        self.requests = 0
        net.name("hub.example.org", cloud := net.cloud("hub"))
        self.hub = net.site("hub", cloud, "[serving]\nworkers = 1", 'announce = ["hub.example.org"]').found()
        self.shop, self.other = self.shops = [net.site(name, net.shop(name)) for name in ("shop-1", "shop-2")]
        self.keys = shutil.copytree(self.hub.identity_dir, self.folder / "keys")
        self.admin = ("--admin-key", str(self.keys / "admin.key"))
        self.secret = ("--passphrase-file", self.hub.folder / "passphrase")
        self.add_sales()
        for shop, settings in zip(self.shops, (SHOP + LEARNING, SHOP), strict=True):
            (shop.folder / "frames").mkdir()
            shutil.copy(shop.folder / "sales.csv", shop.folder / "customers.csv")
            shop.configure(settings.format(folder=shop.folder))
            shop.join(self.hub)
        files = {"risk.py": MODEL % "well", "oracle.py": MODEL % "ill", "daily.py": TRAINER, "daily.toml": JOB}
        for name, text in files.items():
            (self.folder / name).write_text(text)
        self.wait(lambda: len(self.hub.alive()) == len(self.shop.alive()) == 3, "the sites have met")
        self.push_light("--everywhere")
        self.hub.cli("model", "push", str(self.folder / "risk.py"), "--name", "risk", "--everywhere")
        for shop in self.shops:
            shop.cli("code", "approve", self.hub.model("risk", "1")["digest"])
        self.wait(lambda: all(ask(shop) == (200, shop.name) for shop in self.shops), "the shops answer themselves")
        self.push_oracle()
        self.push_draft()
        self.hub.cli("apply", "-", text=STREAM.format("light"))
        self.job = self.hub.json("job", "submit", str(self.folder / "daily.toml"))["id"]
        self.shop.admin.post("/1/sources/door/shapes", {"lines": LINES, "zones": {}})
        store_visitors(self.shop, "door", 7)
        self.shop.cli("dataset", "confirm", "customers", "--spent", "1.5")
        self.wait(lambda: ask(self.shop) and self.counts()["samples"], "the shop collects")
        self.visits = [f"visit-{number}" for number in range(20)]
        for visit in self.visits:
            assert ask(self.shop, request_id=visit)[0] == 200
        self.frames = self.labels = self.labels_backed_up = self.cycle = 0
        self.audit_entries = []
        self.history_start = self.wait(self.history, "the shop has a history")[0]

    def wait(self, condition, what):
        return wait_for(condition, 90, what, [self.hub, *self.shops])

    def push_light(self, *options, code=0):
        """Push the next version of the cameras' model."""
        nodes = [
            helper.make_node("Cast", ["image"], ["pixels"], to=TensorProto.FLOAT),
            helper.make_node("ReduceMax", ["pixels"], ["light"], axes=[1, 2, 3], keepdims=0),
        ]
        image = helper.make_tensor_value_info("image", TensorProto.UINT8, [1, 16, 16, 3])
        light = helper.make_tensor_value_info("light", TensorProto.FLOAT, [1])
        graph = helper.make_graph(nodes, os.urandom(8).hex(), [image], [light])
        model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
        (file := self.folder / "light.onnx").write_bytes(model.SerializeToString())
        return said_by(self.hub, "model", "push", file, "--name", "light", *options, code=code)

    def push_draft(self):
        """No other site keeps a copy of a version that is not in use, or of this dataset."""
        (file := self.folder / "draft.py").write_text(MODEL % "tired")
        said_by(self.shop, "model", "push", file, "--name", "draft", "--no-deploy", *self.admin)
        (file := self.folder / "notes.txt").write_text("one\ntwo\n")
        said_by(self.shop, "dataset", "push", file, "--sample", "line", "--copies", "1", *self.admin)

    def push_oracle(self):
        said_by(
            self.shop, "model", "push", self.folder / "oracle.py", "--name", "oracle", "--sites", "shop-1", *self.admin
        )

    def add_sales(self):
        for shop in self.shops:
            with (shop.folder / "sales.csv").open("a") as file:
                rows = [(price, 3 * price) for price in (random.uniform(0, 1) for _ in range(50))]
                csv.writer(file).writerows(rows if file.tell() else [("x", "y"), *rows])

    def counts(self):
        return self.shop.get("/1/samples")["datasets"]["visits"]

    def round_times(self):
        return {(row["round"], row["committed_at"]) for row in self.hub.get(f"/1/jobs/{self.job}")["rounds_done"]}

    def check(self, operation, said, *, warned):
        """The operation has warned of exactly ``warned``, and all else works."""
        assert harmed_in(said, operation) == warned, said
        self.try_all(but=warned)
        self.checked.add(operation)

    def try_all(self, but=()):
        for name in KINDS:
            if name not in but:
                assert getattr(self, f"has_{name}")(), name

    def has_local_models(self):
        return self.wait(lambda: ask(self.shop)[0] == 200, "the application is answered")

    def has_only_served(self):
        return self.wait(lambda: ask(self.other, "oracle") == (200, "shop-1"), "the other shop is answered")

    def has_only_copies(self):
        return any("model draft:1" in row["names"] for row in self.shop.get("/1/blobs")["blobs"])

    def has_dataset_copies(self):
        return self.shop.json("dataset", "show", "notes")["holders"] == ["shop-1"]

    def has_only_dataset_copies(self):
        return self.wait(
            lambda: self.other.json("dataset", "show", "notes")["copies"][0]["state"] == "complete",
            "a copy is complete",
        )

    def has_guests(self):
        return self.wait(lambda: self.hub.name in self.other.alive(), "a shop reaches the hub")

    def has_renewals(self):
        return self.other.json("renew")["renewed_by"] == self.hub.name

    def has_committees(self):
        def is_held():
            job = self.hub.get(f"/1/jobs/{self.job}")
            return self.hub.name in str(job["committee"]) and job["standbys"]

        return self.wait(is_held, "the hub and a shop hold the job's state")

    def has_training(self):
        def finished_cycle():
            check_not_failed(job := self.hub.get(f"/1/jobs/{self.job}"))
            assert job["state"] == "resting", job
            return job["repeat"]["cycle"] > self.cycle and job["repeat"]["cycle"]

        if self.cycle:
            self.add_sales()
        self.cycle = self.wait(finished_cycle, "both shops have trained another cycle")
        return "has failed" not in str(self.hub.get("/1/status")["reasons"])

    def has_budgets(self):
        (ledger,) = (row for row in self.shop.get("/1/privacy")["datasets"] if row["dataset"] == "customers")
        return ledger["spent"] >= 1.4 and not ledger["is_in_doubt"]

    def sees_a_frame(self, shop):
        def waiting():
            return [shop.get("/1/streams")["sinks"][0]["waiting"]]

        before = self.wait(waiting, "the stream reports")
        (shop.folder / f"frames/{time.time_ns()}.ppm").write_bytes(b"P6 16 16 255\n" + os.urandom(16 * 16 * 3))
        return self.wait(lambda: waiting() > before, f"{shop.name} has made an event")

    def has_streams(self):
        self.frames += 1
        return all(map(self.sees_a_frame, self.shops))

    def has_events(self):
        return self.wait(lambda: self.shop.get("/1/streams")["sinks"][0]["waiting"] >= self.frames, "all events wait")

    def has_totals(self):
        return [
            row["in"] for row in self.shop.json("stream", "counts", "--since", "yesterday")["sites"][0]["rows"]
        ] == [7]

    def has_usage(self):
        """The fleet reports at least as many of the shop's requests as before."""

        def count():
            rows = self.other.get("/1/usage", since="yesterday", by="site")["rows"]
            found = sum(row["requests"] for row in rows if row["site"] == "shop-1")
            return found if found >= self.requests else 0

        self.requests = self.wait(count, "the usage is reported")
        return True

    def has_drawings(self):
        return self.shop.get("/1/sources/door/shapes")["lines"] == LINES

    def has_snapshots(self):
        return self.wait(lambda: len([*self.shop.state_dir.glob("streams/snapshots/*/*")]) >= self.frames, "snapshots")

    def has_teachers(self):
        before = self.wait(self.counts, "the data set reports")["model_labelled"]
        return self.wait(lambda: ask(self.shop) and self.counts()["model_labelled"] > before, "the teacher labels")

    def has_labels(self):
        self.shop.cli("dataset", "export", "visits", str(folder := self.folder / str(time.time_ns())), "--labelled")
        rows = csv.DictReader((folder / "labelled.csv").read_text().splitlines())
        return [row["label"] for row in rows].count("feverish") == self.labels

    def has_awaited_feedback(self):
        self.labels += 1
        return post(self.shop, "risk/feedback", {"id": self.visits.pop(), "label": "feverish"})[0] < 300

    def has_audit_log(self):
        before, self.audit_entries = self.audit_entries, self.accesses()
        return self.audit_entries and set(before) <= set(self.audit_entries)

    def accesses(self):
        return [(row["action"], row["at"]) for row in self.shop.json("audit", "report")["access"]]

    def has_history(self):
        return self.history_start in self.history()

    def history(self):
        packed = base64.b64decode(self.shop.admin.post("/1/sites/-/history")["curve"])
        return sorted(at for at, _ in unpack(Curve, packed).points)


def deploy(fleet):
    hub = fleet.hub
    hub.cli("apply", "-", text=STREAM.format("light:1"))
    fleet.wait(lambda: fleet.shop.get("/1/streams")["streams"][0]["model"] == "light:1", "the version is pinned")
    assert "needs light:1" in fleet.push_light(code=1)
    hub.cli("apply", "-", text=STREAM.format("light"))
    withdrawal = '[deployment.light]\nversion = "1"\nis_active = false\n'
    for refusal in (
        fleet.push_light("--sites", "hub", code=1),
        said_by(hub, "apply", "-", text=withdrawal, code=1),
        said_by(hub, "apply", "-", text=STREAM.format("oracle"), code=1),
        said_by(hub, "model", "remove", "light:1", code=1),
    ):
        assert "streams" in named_in(refusal, "deploy")
    assert "teachers" in named_in(said_by(hub, "model", "remove", "oracle:1", code=1), "deploy")
    said = fleet.push_light("--tiers", "edge") + said_by(hub, "model", "retire", "light:1")
    fleet.check("deploy", said, warned=set())


def drain(fleet):
    fleet.check("drain", said_by(fleet.hub, "drain", "shop-1"), warned={"only_served", "training"})
    fleet.wait(lambda: ask(fleet.shop)[1] in ("hub", "shop-2"), "what can go elsewhere does")
    fleet.hub.cli("undrain", "shop-1")


def move(fleet):
    assert named_in(said_by(fleet.hub, "site", "move", "shop-1", "--tier", "core", code=1), "move") == {"streams"}
    fleet.check("move", said_by(fleet.hub, "site", "move", "shop-1", "--region", "south"), warned=set())


def restore_hub(fleet):
    """The hub loses its disk, and its backup lacks several cycles of the job."""
    hub, times = fleet.hub, fleet.round_times()
    hub.crash()
    shutil.rmtree(hub.state_dir)
    assert fleet.has_streams()
    assert "committees" in named_in(said_by(hub, "restore", fleet.folder / "hub.backup", *fleet.secret), "restore")
    hub.start().wait_ready()
    fleet.try_all()
    fleet.wait(lambda: times < fleet.round_times(), "the earlier rounds have their times")


def replace_hub(fleet, net):
    old, times = fleet.hub, fleet.round_times()
    root = ("--root-key", fleet.keys / "operator/root.key", *fleet.secret)
    net.name("new.example.org", cloud := net.cloud("hub-2"))
    fleet.hub = new = net.site("hub-2", cloud, "[serving]\nworkers = 1", 'announce = ["new.example.org"]').join(old)
    fleet.wait(lambda: all(len(site.alive()) == 4 for site in (old, new, *fleet.shops)), "all know the new hub")
    said_by(old, "issuer", "add", "hub-2", *root)
    fleet.wait(lambda: new.get("/1/trust")["own_issuer"], "the new hub is an issuer")
    assert "switch its machine off" in said_by(new, "site", "retire", "hub", "--grace", "1s", *fleet.admin, *root)
    old.crash()
    fleet.try_all()
    fleet.wait(lambda: times < fleet.round_times(), "the earlier rounds have their times")


def back_up(fleet):
    shop, secret = fleet.shop, fleet.secret
    assert harmed_in(
        said_by(shop, "backup", fleet.folder / "small", "--without-samples", *secret), "backup"
    ) == OMITTED | {"labels"}
    fleet.check("backup", said_by(shop, "backup", fleet.folder / "whole", *secret), warned=OMITTED)


def back_up_while_off(fleet):
    shop, secret = fleet.shop, fleet.secret
    shop.stop()
    assert "not known whether it has" in said_by(fleet.hub, "drain", "shop-1", code=1)
    assert named_in(said_by(shop, "backup", fleet.folder / "off", "--with-samples", *secret), "backup") >= OMITTED
    fleet.labels_backed_up = fleet.labels
    shop.start().wait_ready()
    assert fleet.has_only_served()
    fleet.wait(lambda: ask(shop) == (200, "shop-1"), "the shop answers itself")


def restore_shop(fleet):
    """Its backup knows only the retired hub, and has a certificate from that hub."""
    shop, secret = fleet.shop, fleet.secret
    shop.stop()
    shutil.rmtree(shop.state_dir)
    said = said_by(shop, "restore", fleet.folder / "off", *secret)
    fleet.labels = fleet.labels_backed_up
    shop.config.write_text(shop.config.read_text() + '[discovery]\nseeds = ["new.example.org:7411"]\n')
    shop.start().wait_ready()
    fleet.wait(lambda: shop.alive() == {"hub-2", "shop-1", "shop-2"}, "the shop is back")
    assert "refuse this site" not in str(shop.get("/1/status")["reasons"])
    shop.cli("dataset", "release", "visits")
    fleet.check("restore", said, warned=OMITTED | {"budgets", "audit_log"})
    of_each_day = (row["entries"] for row in shop.json("audit", "report")["access"] if row["action"] == "backed up")
    assert sum(of_each_day) == 2


def retire(fleet):
    hub, words = fleet.hub, ("site", "retire", "shop-1", "--grace", "1s", *fleet.admin)
    assert named_in(said_by(hub, *words, code=1), "retire") == {
        "only_served",
        "only_dataset_copies",
        "events",
        "labels",
    }
    assert fleet.has_only_served()
    of_hub = {row["kind"] for row in fleet.other.get("/1/holdings", operation="retire", name=hub.name)["holdings"]}
    assert of_hub >= {"guests", "renewals", "committees"}
    said = said_by(hub, *words, "--force")
    assert named_in(said, "retire") >= KINDS.keys() - {"guests", "renewals", "committees", "usage"}
    assert fleet.has_usage()
    assert "switch its machine off" not in said
    assert fleet.has_guests()
    assert fleet.has_renewals()
    assert fleet.sees_a_frame(fleet.other)
    fleet.checked.add("retire")


def test_nothing_stops_or_is_lost_unless_the_operation_has_said_so():
    with internet() as net:
        fleet = Fleet(net)
        fleet.try_all()
        with application_at(fleet.other):
            with application_at(fleet.shop):
                deploy(fleet)
                said_by(fleet.hub, "backup", fleet.folder / "hub.backup", *fleet.secret)
                drain(fleet)
                move(fleet)
                back_up(fleet)
            back_up_while_off(fleet)
            with application_at(fleet.shop):
                restore_hub(fleet)
                replace_hub(fleet, net)
            restore_shop(fleet)
            retire(fleet)
        assert fleet.checked == {*get_args(Operation)}
