"""A real site keeps the key of a person on every route, forgets them everywhere, and records who has used samples."""

import json
import os
import shutil
import socket
import sqlite3
import urllib.error
import urllib.request
from contextlib import closing

import numpy as np
import pytest
import tritonclient.grpc as triton
from daemon_cluster import that_met, wait_for
from PIL import Image
from streams.stream_sites import apply_stream, has_stream_worker, push_code, stop_stream, table, wait_for_row
from test_forgetting_in_a_job_process import SERVED
from test_samples_process import ask, feedback, files_with, post, samples

from tests.unit.daemon.api.stated_roles import stated_roles

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

RISK = """
def answer(note: str) -> dict:
    print(note, flush=True)
    if "fail" in note:
        raise ValueError(note)
    return {"label": "well", "score": 0.6}
"""
INTAKE = """
def answer(patient: str, note: str, models) -> str:
    models.risk(note=note)
    return "well"
"""


@pytest.fixture(scope="module")
def page():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture(scope="module")
def site(page):
    terms = {"person": "patient", "samples_per_day": 1_000_000, "classes": ["well", "ill"]}
    proxy = {
        "proxies": ["127.0.0.1"],
        "proxy_account": str(os.getuid()),
        "user_header": "User",
        "groups_header": "Groups",
    }
    roles = ["nurses=labeller", "staff=viewer", "security=reviewer"]
    settings = (
        table("serving.code", allowed="signers", processes=1)
        + table("page", port=int(page.rpartition(":")[2]), url=f"{page}/", roles=roles, **proxy)
        + table("datasets.visits", collect="risk", **terms)
        + table("datasets.late", collect="risk", feedback_days=9, **terms)
        + table("datasets.desk", collect="intake", **terms)
    )
    with that_met({"clinic": "DE"}, lambda site: site.configure(settings, listen="grpc_port = 8001")) as (site,):
        for name, code in (("risk", RISK), ("intake", INTAKE)):
            push_code(site, name, code, "--no-check")
            wait_for(lambda name=name: post(site, f"{name}/ready", None)[0] == 200, 90, name, [site])
        wait_for(lambda: site.get("/1/samples")["datasets"], 60, "the worker runs", [site])
        ask(site, "risk", {"patient": "Bystander", "note": "a cough"})
        wait_for(lambda: samples(site, "visits"))
        yield site


def infer(site, model, texts, **options):
    with triton.InferenceServerClient(f"{site.host}:8001") as client:
        inputs = [triton.InferInput(name, [1], "BYTES") for name in texts]
        for tensor in inputs:
            tensor.set_data_from_numpy(np.array([texts[tensor.name()].encode()], object))
        client.infer(model, inputs, **options)


def browser(page, **headers):
    opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())

    def call(path, body=None, method=None):
        data = None if body is None else json.dumps(body).encode()
        try:
            response = opener.open(
                urllib.request.Request(page + path, data, {"Origin": page, **headers}, method=method)
            )
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    return call


def kept_files_with(site, text):
    return [file for file in site.state_dir.rglob("*") if file.is_file() and text in file.read_bytes()]


def test_a_person_is_forgotten_whichever_way_their_requests_took(site):
    ask(site, "risk", {"patient": "Zelda", "note": "Zelda in JSON"})
    ask(site, "risk", b"note=Zelda+in+a+form&Patient=zelda")
    ask(site, "risk", b"Zelda in a header", person="Zelda")
    nested = ask(site, "intake", {"patient": "Zelda", "note": "Zelda nested"})
    infer(site, "risk", {"note": "Zelda in metadata"}, headers={"atoll-person": "Zelda"})
    infer(site, "risk", {"note": "Zelda in a parameter"}, parameters={"patient": "Zelda"})
    infer(site, "intake", {"note": "Zelda in a tensor", "patient": "Zelda"})
    assert post(site, "risk/ask", {"patient": "Zelda", "note": "Zelda fails"})[0] >= 400
    assert feedback(site, "risk", nested, "ill")[0] == 200
    wait_for(lambda: {"labelled", "risk.log"} <= {*files_with(site, b"Zelda")})
    done = site.json("dataset", "forget", "visits", "--person", "Zelda")
    assert (done["forgotten"], done["left"], done["forgotten_elsewhere"]) == (7, 1, {"late": 7, "desk": 2})
    assert kept_files_with(site, b"Zelda") == []
    said = site.cli("dataset", "forget", "visits", "--person", "Zelda", ok=False)
    assert said.returncode == 1
    for words in ("Nothing matched", "backups", "trained models", "other sites", "journal"):
        assert words in said.stdout


def test_the_id_of_the_application_finds_nested_calls(site):
    ask(site, "intake", {"patient": "P1", "note": "Yves by header"}, request_id="2027/17", residency="DE")
    infer(site, "intake", {"note": "Yves by body", "patient": "P2"}, request_id="order-7")
    wait_for(lambda: len(samples(site, "visits")) == 3)
    assert [row["derives_from"][0]["residency"] for row in samples(site, "visits")].count(["DE"]) == 1
    trial = site.json("dataset", "forget", "visits", "--where", "note=Yves by body", "--dry-run")
    assert trial["left_elsewhere"] == {"late": 1, "desk": 1}
    for request_id in ("2027/17", "order-7"):
        assert site.json("dataset", "forget", "visits", "--request", request_id)["forgotten"] == 1
    assert kept_files_with(site, b"Yves") == []


def test_labellers_can_only_label_and_everybody_is_on_record(site, page, tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "olga")
    link = site.json("label", "visits", "--labeller", "anna")["url"].split("#link=")[1].split("/")[0]
    anna, ben = browser(page), browser(page, User="ben", Groups="nurses")
    anna("/session", {"link": link})
    for labeller in (anna, ben):
        listed = labeller("/1/samples/visits")[1]
        assert ("a cough" in listed, "Bystander" in listed) == (True, False)
        for method, path in (route.split() for route, role in stated_roles().items() if role != "labeller"):
            assert labeller(path.replace("{", "").replace("}", ""), method=method)[0] == 403, path
    assert anna("/1/samples/desk")[0] == browser(page, User="rita", Groups="security")("/1/samples/visits")[0] == 403
    cleo = browser(page, User="cleo", Groups="staff,nurses")
    assert cleo("/1/status")[0] == cleo("/1/samples/visits")[0] == 200
    site.cli("dataset", "export", "visits", str(tmp_path / "copy"))
    assert anna("/1/samples/visits/labels", {"labels": {json.loads(listed)["samples"][0]["id"]: "ill"}})[0] == 200
    site.cli("dataset", "forget", "visits", "--person", "Bystander")

    report = site.json("audit", "report")
    for name, actions in {"'anna'": {"viewed", "labelled"}, "'ben'": {"viewed"}, "'rita'": set()}.items():
        assert {row["action"] for row in report["access"] if name in row["by"]} == actions
    assert {row["action"] for row in report["access"] if "sudo by olga" in row["by"]} >= {"exported", "forgot"}
    assert report["rows"] == kept_files_with(site, b"Bystander") == []
    assert "account 'cleo'" in site.cli("audit", "report").stdout
    site.cli("audit", "export", str(tmp_path / "log"))
    site.cli("audit", "verify", str(tmp_path / "log"))


def test_a_key_in_a_header_is_found_in_either_encoding_and_beside_a_field(site):
    for encoding in ("utf-8", "latin-1"):
        ask(site, "risk", b"Xaver in a header", person="Müller".encode(encoding))
    ask(site, "risk", {"patient": "case-9", "note": "Xaver with two keys"}, person="Müller".encode())
    assert site.json("dataset", "forget", "visits", "--person", "Müller")["forgotten"] == 3
    assert kept_files_with(site, b"Xaver") == []


def test_a_restoration_does_not_undo_an_erasure(site, tmp_path):
    for name in ("Wanda", "Victor"):
        assert feedback(site, "risk", ask(site, "risk", {"patient": name, "note": name}), "ill")[0] == 200
    backup = str(tmp_path / "backup"), "--passphrase-file", str(site.folder / "passphrase")
    site.cli("backup", *backup, "--with-samples")
    site.cli("dataset", "forget", "visits", "--person", "Wanda")
    proof = site.json("audit", "report")["access"]

    def restore(*lost):
        site.kill()
        for folder in lost:
            shutil.rmtree(site.state_dir / folder)
        site.cli("restore", *backup, "--replace")
        site.start().wait_ready(120)

    restore("samples")
    wait_for(lambda: "labelled" in files_with(site, b"Victor"), 60)
    assert kept_files_with(site, b"Wanda") == []
    assert site.json("audit", "report")["access"] == proof
    site.cli("audit", "verify")

    restore("samples", "erasures")
    wait_for(lambda: "atoll dataset release visits" in site.cli("status", ok=False).stdout, 60, "a reminder", [site])
    for words in (("label", "visits"), ("dataset", "export", "visits", str(tmp_path / "copy"), "--labelled")):
        assert "are locked" in site.cli(*words, ok=False).stderr
    assert "labelled" not in files_with(site, b"Wanda")
    site.cli("dataset", "forget", "visits", "--person", "Wanda")
    site.cli("dataset", "release", "visits")
    assert "labelled" in files_with(site, b"Victor")
    assert kept_files_with(site, b"Wanda") == []
    assert site.json("audit", "report")["access"][-1]["action"] == "released"


def test_undelivered_events_are_forgotten_whether_or_not_their_stream_runs(site, tmp_path):
    for name in ("Tamara", "Simon", "Rosa"):
        Image.new("RGB", (8, 8)).save(tmp_path / f"scan-{name}.png")
    before = site.config.read_text()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        sink = table("sinks.desk", url=f"http://127.0.0.1:{closed.getsockname()[1]}/")
        site.config.write_text(f"{before}\n{sink}" + table("sources.scans", url=tmp_path))
        site.cli("reload")
        push_code(site, "shade", SERVED, "--no-check")
        apply_stream(site, "scans", source="scans", model="shade", events="all", sink="desk")
        wait_for_row(site, "scans", "scans", lambda row: row["events"] == 3)
        assert site.json("dataset", "forget", "visits", "--person", "Rosa", "--dry-run")["events"] == 1
        assert site.json("dataset", "forget", "visits", "--person", "Tamara")["undelivered_events"] == 1
        stop_stream(site, "scans")
        site.config.write_text(before)
        site.cli("reload")
        wait_for(lambda: not has_stream_worker(site))
    assert "Forgot 1 events" in site.cli("dataset", "forget", "visits", "--person", "Simon").stdout
    stored = b"".join(file.read_bytes() for file in site.state_dir.glob("streams/outbox*"))
    assert [name in stored for name in (b"Tamara", b"Simon", b"Rosa")] == [False, False, True]


def test_many_rows_of_two_persons_give_no_statistics(site):
    (path := site.folder / "archive.csv").write_text("patient,age\n" + "A,41\nB,42\n" * 20)
    with site.config.open("a") as settings:
        settings.write("\n" + table("datasets.archive", path=str(path), person="patient", statistics=["age"]))
    site.cli("reload")
    assert "fewer than 10 persons" in site.cli("dataset", "describe", "archive", ok=False).stderr


def test_forget_names_the_data_sets_that_it_has_not_searched(site):
    with site.config.open("a") as settings:
        settings.write(table("datasets.scans", collect="scan", person="patient_id"))
    site.cli("reload")
    said = site.cli("dataset", "forget", "visits", "--person", "Victor").stdout
    assert ("archive.csv" in said, "person in dataset scans" in said, "dataset desk" in said) == (True, True, False)
    assert "these do: visits" in site.cli("dataset", "forget", "vists", "--person", "Victor", ok=False).stderr
    said = site.cli("dataset", "forget", "archive", "--person", "A", ok=False).stdout
    assert "Emptied the logs" in said
    assert "archive.csv still has 20 rows of this person" in said
    assert "NOT COMPLETE, 20 rows stay" in site.json("audit", "report")["access"][-1]["detail"]


def test_a_damaged_list_of_open_erasures_is_reported_until_it_is_deleted(site):
    ask(site, "risk", {"patient": "Quentin", "note": "a rash"})
    file = site.state_dir / "open-erasures.json"
    file.write_text('[{"id":')
    forget = ("dataset", "forget", "visits", "--person", "Quentin")
    assert f"{file} is damaged" in site.cli(*forget, ok=False).stderr
    assert f"{file} is damaged" in site.cli("doctor", "--json", ok=False).stdout
    site.wait_for_log(f"{file} is damaged")
    file.unlink()
    site.cli(*forget, "--unsearchable")
    assert not kept_files_with(site, b"Quentin")


def test_revoked_code_stays_revoked_when_the_database_is_damaged(site):
    digests = {row["models"][0]["name"]: row["digest"] for row in site.get("/1/code")["code"] if row["models"]}
    site.cli("code", "revoke", digests["risk"])
    site.cli("code", "revoke", digests["intake"])
    site.cli("code", "approve", digests["intake"])
    site.stop()
    with closing(sqlite3.connect(site.state_dir / "atoll.db")) as database:
        database.executescript("UPDATE meta SET row_hash = x'00' WHERE key LIKE 'code_%'")
    site.start().wait_ready()
    refused = {row["digest"]: row["refused"] for row in site.get("/1/code")["code"]}
    assert [digest for digest, is_refused in refused.items() if is_refused] == [digests["risk"]]
    assert digests["intake"] in refused


def test_an_erasure_that_meets_damaged_samples_is_recorded_as_not_complete(site):
    site.stop()
    (site.state_dir / "samples/visits/samples.db").write_bytes(b"damaged" * 1000)
    site.start().wait_ready()
    wait_for(lambda: "visits cannot be stored" in str(site.get("/1/doctor")), 60)
    assert "damaged" in site.cli("dataset", "forget", "visits", "--person", "Rosa", ok=False).stderr
    assert "NOT COMPLETE, ended by an error" in site.json("audit", "report")["access"][-1]["detail"]


def test_a_site_that_only_answers_forgets_what_its_models_have_printed():
    settings = table("serving.code", allowed="signers", processes=1)
    with that_met({"hub": "DE"}, lambda site: site.configure(settings)) as (hub,):
        push_code(hub, "risk", RISK, "--no-check")
        wait_for(lambda: post(hub, "risk/ask", {"note": "Ursula"}) and kept_files_with(hub, b"Ursula"), 90)
        assert "Emptied the logs" in hub.cli("dataset", "forget", "visits", "--person", "Ursula", ok=False).stdout
        assert kept_files_with(hub, b"Ursula") == []


def test_an_erasure_names_the_other_sites_with_the_data_set_and_those_that_are_off():
    visits = table("datasets.visits", collect="risk", person="patient")
    places = {"hub": "DE", "kiel": "DE", "depot": "DE"}
    with that_met(places, lambda site: site.configure("" if site.name == "depot" else visits)) as (hub, _, depot):
        forget = ("dataset", "forget", "visits", "--person", "Ursula")
        wait_for(lambda: hub.get("/1/samples")["datasets"], 60, "the worker runs", [hub])
        found = json.loads(hub.cli(*forget, "--json", ok=False).stdout)["other_sites"]
        assert found == {"sites": ["kiel"], "with_other_datasets": [], "unanswered": []}
        depot.stop()
        said = hub.cli(*forget, ok=False).stdout
        assert "visits is also at kiel. Run the command there too" in said
        assert "UNKNOWN whether visits is also at depot" in said
