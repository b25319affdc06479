"""Real sites carry out one erasure for the fleet, catch up with it, and repeat it after the loss of a disk."""

import json
import re
import shutil
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest
from daemon_cluster import admit, running, that_met, wait_for
from released_sites import released_program
from streams.stream_sites import push_code, table
from test_erasure_process import RISK
from test_samples_process import ask, feedback, files_with, post

from agent.features.erasure.drivers.erasure_order_store import OrderStore

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

CODE = table("serving.code", allowed="signers", processes=1)
CONSENT = table("erasure", admins=True)
TERMS = {"collect": "risk", "person": "patient", "samples_per_day": 1_000_000, "classes": ["well", "ill"]}
VISITS = table("datasets.visits", **TERMS)


@pytest.fixture(scope="module")
def fleet():
    settings = {"hub": "", "kiel": CODE + CONSENT + VISITS + table("datasets.old", **TERMS), "ohio": CONSENT}
    places = {"hub": "DE", "kiel": "DE", "ohio": "US"}
    with that_met(places, lambda site: site.configure(settings[site.name])) as (hub, kiel, ohio):
        push_code(hub, "risk", RISK, "--no-check", "--sites", "kiel")
        wait_for(lambda: post(kiel, "risk/ready", None)[0] == 200, 90, "the model is ready", [kiel])
        for name in (
            "Zelda",
            "Yvonne",
            "Xaver",
            "Wanda",
            "Victor",
            "Ursula",
            "Tamara",
            "Simon",
            "Bystander",
            "MRN-008",
        ):
            assert (
                feedback(kiel, "risk", ask(kiel, "risk", {"patient": name, "note": f"{name} coughs"}), "ill")[0] == 200
            )
        kiel.configure(CODE + CONSENT + VISITS)
        kiel.cli("reload")
        yield hub, kiel, ohio


def has(site, text):
    return {*files_with(SimpleNamespace(folder=site.state_dir), text.encode())}


def erase(site, key, *options):
    done = site.cli(
        "dataset", "forget", "visits", "--person", key, "--fleet", "--residency", "DE", "--json", *options, ok=False
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def fetch_receipt(site, receipt):
    return json.loads(site.cli("erasure", "receipt", receipt["erasure"], "--json", ok=False).stdout)


def count_secrets(site):
    with closing(sqlite3.connect(site.state_dir / "erasures/orders.db")) as database:
        return database.execute("select count(*) from secrets").fetchone()[0]


def has_secret(site, receipt):
    with closing(OrderStore(site.state_dir / "erasures/orders.db")) as store:
        return bytes.fromhex(receipt["erasure"]) in store.read_secrets()


def test_one_command_erases_at_the_consenting_sites_and_no_other_gets_the_key(fleet, tmp_path):
    hub, kiel, _ = fleet
    assert b"Zelda" in (kiel.state_dir / "samples/old/samples.db").read_bytes()
    file = tmp_path / "receipt.json"
    code, receipt = erase(hub, "Zelda", "--receipt", str(file))
    assert (code, receipt["done"], receipt["not_taking_part"]) == (0, ["kiel"], ["hub", "ohio"]), receipt["sites"]
    assert [has(site, "Zelda") | has(site, "zelda") for site in fleet] == [set()] * 3
    assert [count_secrets(site) for site in fleet] == [0, 1, 0]
    assert kiel.json("audit", "report")["access"][-1]["completed_at"]
    assert "genuine" in hub.cli("erasure", "verify", str(file)).stdout
    assert receipt["erasure"] in kiel.cli("erasure", "list").stdout
    assert erase(hub, "Mistyped")[0] == 1
    assert "may have the person at kiel" in hub.cli("dataset", "forget", "other", "--person", "P1", ok=False).stdout


def test_a_site_waits_while_another_spelling_or_its_own_table_has_the_person(fleet):
    hub, kiel, _ = fleet
    code, receipt = erase(hub, "MRN8")
    assert (code, receipt["waiting"], "samples.db" in has(kiel, "MRN-008")) == (1, ["kiel"], True)

    archive = kiel.folder / "archive.csv"
    archive.write_text("patient,age\nMRN8,41\nB,42\n")
    kiel.configure(CODE + CONSENT + VISITS + table("datasets.archive", path=str(archive), person="patient"))
    kiel.cli("reload")
    code, receipt = erase(hub, "MRN8", "--similar", "erase")
    assert (code, receipt["waiting"], has(kiel, "MRN-008")) == (1, ["kiel"], set())
    archive.write_text("patient,age\nA,41\nB,42\n")
    assert fetch_receipt(hub, receipt)["done"] == ["kiel"]


def test_an_open_order_spares_later_visits_and_ends_with_a_second_order_that_decides_on_spellings(fleet):
    hub, kiel, _ = fleet

    def visit(name, note):
        assert feedback(kiel, "risk", ask(kiel, "risk", {"patient": name, "note": note}), "ill")[0] == 200

    visit("Müller", "first visit")
    visit("Mueller", "somebody else")
    _, first = erase(hub, "Müller")
    assert (first["waiting"], has(kiel, "first visit")) == (["kiel"], set())
    visit("Müller", "second visit")
    assert fetch_receipt(hub, first)["waiting"] == ["kiel"]
    assert "samples.db" in has(kiel, "second visit")

    assert erase(hub, "Müller", "--similar", "keep")[0] == 0
    visit("Müller", "third visit")
    assert fetch_receipt(hub, first)["done"] == ["kiel"]
    assert ["samples.db" in has(kiel, note) for note in ("second visit", "third visit", "somebody else")] == [
        False,
        True,
        True,
    ]


def test_a_second_order_that_only_decides_on_spellings_is_no_mistyped_key(fleet):
    hub, kiel, _ = fleet
    for name in ("Jörg", "Joerg"):
        assert feedback(kiel, "risk", ask(kiel, "risk", {"patient": name, "note": "coughs"}), "ill")[0] == 200
    assert [erase(hub, "Jörg", *options)[0] for options in ((), ("--similar", "keep"))] == [1, 0]


def test_a_site_waits_while_it_has_samples_that_a_recovery_has_set_aside(fleet):
    hub, kiel, _ = fleet
    shutil.copytree(kiel.state_dir / "samples/visits", kiel.state_dir / "replaced-1/visits")
    _, receipt = erase(hub, "Somebody")
    assert (receipt["waiting"], "replaced-1" in str(receipt["sites"])) == (["kiel"], True)
    shutil.rmtree(kiel.state_dir / "replaced-1")
    assert fetch_receipt(hub, receipt)["done"] == ["kiel"]


def test_a_site_without_the_data_set_asks_where_the_key_may_go(fleet):
    refused = fleet[0].cli("dataset", "forget", "visits", "--person", "Ursula", "--fleet", ok=False)
    assert "--residency DE,US" in refused.stderr


def test_the_doctor_names_a_misspelt_exception(fleet):
    ohio = fleet[2]
    ohio.configure(table("erasure", admins=True, except_datasets=["stafff"]))
    ohio.cli("reload")
    said = ohio.cli("doctor", "--json", ok=False).stdout
    ohio.configure(CONSENT)
    ohio.cli("reload")
    assert "stafff" in said


def test_a_site_obeys_only_the_officers_that_it_names(fleet, tmp_path):
    hub, kiel, _ = fleet
    key = str(tmp_path / "dpo.key")
    public = re.search("[0-9a-f]{64}", hub.cli("admin", "key", "--out", key).stdout)[0]
    order = ("dataset", "forget", "visits", "--person", "Ursula", "--fleet", "--admin-key", key)
    assert "may not order" in kiel.cli(*order, ok=False).stderr
    kiel.configure(CODE + table("erasure", admins=True, officers=[f"dpo={public}"]) + VISITS)
    kiel.cli("reload")
    assert "ohio: its [erasure] does not allow this officer" in kiel.cli(*order).stdout
    assert not has(kiel, "Ursula")


def test_a_site_that_was_off_catches_up_without_the_ordering_site(fleet):
    hub, kiel, ohio = fleet
    kiel.stop()
    code, receipt = erase(hub, "Yvonne")
    assert (code, receipt["waiting"]) == (1, ["kiel"])
    hub.kill()
    kiel.start().wait_ready()
    wait_for(lambda: not has(kiel, "Yvonne"), 60, "kiel catches up", [kiel])
    assert (fetch_receipt(ohio, receipt)["done"], count_secrets(ohio)) == (["kiel"], 0)
    hub.start().wait_ready()
    wait_for(lambda: all(len(site.alive()) == 3 for site in fleet), 60)


def test_restored_samples_lose_all_later_erasures_and_unlock_by_themselves(fleet, tmp_path):
    hub, kiel, _ = fleet
    backup = str(tmp_path / "backup"), "--passphrase-file", str(hub.folder / "passphrase")
    kiel.cli("backup", *backup, "--with-samples")
    assert erase(hub, "Xaver")[0] == 0
    for dataset in ("visits", "old"):
        assert kiel.json("dataset", "forget", dataset, "--where", "note=Wanda coughs")["forgotten"] == 1
    kiel.kill()
    shutil.rmtree(kiel.state_dir)
    _, receipt = erase(hub, "Victor")

    kiel.cli("restore", *backup)
    kiel.start().wait_ready(120)
    wait_for(lambda: "labelled" in has(kiel, "Bystander"), 90, "the samples are unlocked", [kiel])
    assert [has(kiel, name) for name in ("Xaver", "Wanda", "Victor")] == [set()] * 3
    assert fetch_receipt(hub, receipt)["done"] == ["kiel"]


def test_a_site_that_is_recovered_with_new_keys_does_not_bring_a_person_back(fleet, tmp_path):
    hub, kiel, _ = fleet
    key = str(tmp_path / "backup.key")
    recipients = [hub.json("backups", "key", key)["recipient"]]
    kiel.configure(CODE + CONSENT + VISITS + table("backups", recipients=recipients, samples=True))
    kiel.cli("reload")
    kiel.cli("backups", "now")
    kiel.cli("dataset", "forget", "visits", "--person", "Tamara")
    _, earlier = erase(hub, "Nobody", "--residency", "DE,US")
    kiel.kill()
    shutil.rmtree(kiel.state_dir)
    _, receipt = erase(hub, "Simon")

    token = hub.json("token", "create", "--name", "kiel", "--recover")["token"]
    kiel.cli("recover", token, "--backup-key", key, timeout_s=200)
    assert "NOT COMPLETE" in hub.cli("erasure", "receipt", earlier["erasure"], "--wait", "1s", ok=False).stdout
    kiel.start().wait_ready(120)
    wait_for(lambda: "labelled" in has(kiel, "Bystander"), 90, "the samples are unlocked", [kiel])
    assert has(kiel, "Tamara") == has(kiel, "Simon") == set()
    assert fetch_receipt(hub, earlier)["done"] == ["kiel", "ohio"]
    wait_for(lambda: has_secret(kiel, earlier), 60, "kiel can pass the key on again", [kiel])
    assert fetch_receipt(hub, receipt)["done"] == ["kiel"]


def test_a_site_of_the_former_release_is_named_as_not_taking_part(fleet, tmp_path):
    hub = fleet[0]
    old = admit(hub, "ulm")
    old.program = released_program(tmp_path)
    with running(old):
        old.start().wait_ready(120)
        wait_for(lambda: "ulm" in hub.alive(), 60, "they meet", [old])
        code, receipt = erase(hub, "Bystander")
    assert (code, receipt["not_taking_part"]) == (0, ["hub", "ohio", "ulm"])
    assert "older release" in receipt["sites"][-1]["reason"]
    hub.cli("site", "revoke", "ulm", "--yes")
    assert "it is revoked" in erase(hub, "Ursula")[1]["sites"][-1]["reason"]
