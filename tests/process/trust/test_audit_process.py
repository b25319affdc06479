"""The audit log of a real site: forwarded requests, a witness, an export, and a log that was cut."""

import contextlib
import json
import os
import signal
import sqlite3
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from daemon_cluster import Daemon, that_met, wait_for
from inference_client import served_by
from released_sites import released_program
from serving_site import MAGIKA
from tritonclient.utils import InferenceServerException

from agent.drivers.database.audit_write_ahead_journal import read_journal

pytestmark = [pytest.mark.process, pytest.mark.timeout(150)]

REQUESTS = 4
BEYOND_A_SOCKET = 300
"""More messages than the kernel holds for a process that does not read."""


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met({"berlin": "DE", "paris": "FR"}) as (berlin, paris):
        berlin.cli("model", "push", str(MAGIKA), "--name", "magika", "--version", "1", "--sites", "paris")
        wait_for(lambda: served_by(berlin) == "paris", 20, "berlin passes on", [berlin, paris])
        for _ in range(REQUESTS - 1):
            served_by(berlin, "FR,DE")
        for _ in range(2):
            with pytest.raises(InferenceServerException, match="only in US"):
                served_by(berlin, "US")
        yield [berlin, paris]


def is_witnessed_to_its_end(site: Daemon) -> bool:
    """A witness that is suspected or late gives no new receipt, and an older one is shown instead."""
    told = site.get("/1/audit/verify")
    return any(witness["sequence"] == told["last"] for witness in told["witnesses"])


def test_what_left_is_reported_by_label_and_receiver(sites: list[Daemon]) -> None:
    berlin, _ = sites
    rows = berlin.json("audit", "report")["rows"]
    assert {(tuple(row["label"]), row["name"], row["jurisdiction"]) for row in rows} == {
        ((), "paris", "FR"),
        (("FR", "DE"), "paris", "FR"),
    }
    (labelled,) = berlin.json("audit", "report", "--jurisdiction", "DE")["rows"]
    assert labelled["entries"] == REQUESTS - 1
    assert labelled["is_within"]

    def outcomes() -> tuple[int, int]:
        (row,) = berlin.json("audit", "report", "--jurisdiction", "DE")["rows"]
        return row["answered"], row["bytes_back"]

    wait_for(lambda: outcomes()[0] == REQUESTS - 1, 10, "outcomes", [berlin])
    assert outcomes()[1] > (REQUESTS - 1) * 214, "a number for each label"
    assert berlin.json("audit", "report", "--until", "2020-01-01")["rows"] == []
    table = berlin.cli("audit", "report", "--csv").stdout.splitlines()
    assert table[0] == "kind,label,receiver,jurisdiction,entries,bytes,answered,bytes back,allowed"


def test_a_sound_log_is_witnessed_and_proves_itself_on_another_machine(sites: list[Daemon]) -> None:
    berlin, paris = sites
    # Refusals are written seconds later: the export would then end with an entry that nobody has witnessed.
    wait_for(lambda: berlin.get("/1/audit/flows")["refused"], 20, "the refusals", [berlin])
    wait_for(lambda: is_witnessed_to_its_end(berlin), 20, "the log is witnessed", sites)
    told = berlin.cli("audit", "verify").stdout
    assert "paris witnessed its end at entry" in told
    assert "sound: nothing was changed, removed or added" in told
    file = berlin.folder / "audit.jsonl"
    done = berlin.cli("audit", "export", str(file))
    assert "the receipts of 1 witnesses" in done.stdout
    assert berlin.cli("audit", "export", str(file), ok=False).returncode == 1, "never overwritten"
    cluster = berlin.get("/1/status")["cluster"]
    elsewhere = Daemon(paris.folder.parent, "auditor")
    proven = elsewhere.cli("audit", "verify", str(file), "--cluster", cluster).stdout
    assert "of the audit log of berlin" in proven
    assert "paris (FR) witnessed its end" in proven
    assert "give the id with --cluster" in elsewhere.cli("audit", "verify", str(file), ok=False).stderr
    other = elsewhere.cli("audit", "verify", str(file), "--cluster", "0" * 64, ok=False)
    assert "belongs to another cluster" in other.stderr
    cut = berlin.folder / "cut.jsonl"
    lines = file.read_text().splitlines()
    cut.write_text("\n".join(lines[:-1]) + "\n")
    refused = elsewhere.cli("audit", "verify", str(cut), "--cluster", cluster, ok=False)
    assert refused.returncode == 1
    assert f"lacks its entry {json.loads(lines[-1])['sequence']}" in refused.stderr


def test_the_picture_of_data_flows_has_answers_and_refusals(sites: list[Daemon]) -> None:
    berlin, _ = sites
    wait_for(lambda: berlin.get("/1/audit/flows")["refused"], 20, "the refusals", [berlin])
    flows = berlin.get("/1/audit/flows", what="magika")
    (refused,) = flows["refused"]
    assert (refused["what"], refused["who"], refused["count"]) == ("magika:1", "local", 2)
    assert "only in US" in refused["why"]

    def answered() -> int:
        rows = berlin.get("/1/audit/flows", what="magika")["flows"]
        return sum(row["answered"] for row in rows if row["kind"] == "forward")

    wait_for(lambda: answered() == REQUESTS, 20, "the answers", [berlin])
    (blob,) = [row for row in flows["flows"] if row["kind"] == "blob"]
    assert (blob["what"], blob["site"]) == ("magika:1", "paris")
    assert berlin.get("/1/audit/flows", site="rome")["flows"] == []


def test_the_page_tries_models_and_reads_the_logs_of_all_sites(sites: list[Daemon]) -> None:
    berlin, paris = sites
    page, link = berlin.json("ui")["url"].split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]

    def ask(path: str, body: Any = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        with browser.open(f"{page}{path}", data, timeout=60) as response:
            return response.read()

    ask("/session", {"link": link})
    (model,) = json.loads(ask("/data/models"))["models"]
    assert (model["name"], model["sites"]) == ("magika", ".r")
    assert json.loads(ask("/data/model/inputs?name=magika"))["inputs"][0]["name"] == "bytes"
    assert b"[" in ask("/data/model/ask?name=magika", {"bytes": [[0] * 2048]})

    def asked() -> int:
        ((place,),) = (version["sites"] for version in json.loads(ask("/data/model?name=magika"))["versions"])
        return (place["figures"] or {}).get("requests", 0)

    wait_for(lambda: asked() > REQUESTS, 40, "paris tells of its requests", sites)
    flows = json.loads(ask("/ask/paris/data-flows", {"arguments": '{"since": 0}'}))
    assert (flows["name"], flows["site"]) == ("paris", paris.get("/1/status")["site"])
    file = berlin.folder / "saved.jsonl"
    file.write_bytes(ask("/data/flows/export"))
    cluster = berlin.get("/1/status")["cluster"]
    assert "sound" in berlin.cli("audit", "verify", str(file), "--cluster", cluster).stdout


def forwarded(site: Daemon, key: str = "entries") -> int:
    return sum(row[key] for row in site.get("/1/audit/report")["rows"] if row["kind"] == "forward")


def test_a_site_that_loses_its_power_keeps_the_entry_of_what_has_just_left(sites: list[Daemon]) -> None:
    berlin, paris = sites
    entries, answered = forwarded(berlin), forwarded(berlin, "answered")
    for _ in range(3):
        served_by(berlin)
    berlin.crash()
    berlin.start().wait_ready()
    assert forwarded(berlin) == entries + 3
    assert forwarded(berlin, "answered") >= answered + 2, "an outcome is on disk with the next request's entry"
    assert berlin.get("/1/audit/verify")["findings"] == []
    wait_for(lambda: len(berlin.alive()) == 2, 20, "they meet again", [berlin, paris])


def use_journal(site: Daemon, label: str = "") -> None:
    """Send requests until one is in the journal: the first ones of a gateway wait for the chain."""
    before = read_journal(path := site.state_dir / "audit.journal")

    def is_journaled() -> bool:
        with contextlib.suppress(InferenceServerException):
            served_by(site, label)
        return any(entry[1].decision.kind == "forward" and entry not in before for entry in read_journal(path))

    wait_for(is_journaled, 60, "a request is in the journal", [site])


def test_entries_that_a_crash_left_in_the_journal_are_judged_by_the_rules_of_their_time(sites: list[Daemon]) -> None:
    berlin, _ = sites
    options = "--yes", "--passphrase-file", str(berlin.folder / "passphrase")
    berlin.cli("trust", "group", "WEST", "DE,FR", *options)
    use_journal(berlin, "WEST")
    served_by(berlin, "WEST")
    berlin.cli("trust", "group", "WEST", "DE", *options)
    berlin.crash()
    berlin.start().wait_ready()
    assert [row["is_within"] for row in berlin.get("/1/audit/report")["rows"] if row["label"] == ["WEST"]] == [True]
    wait_for(lambda: len(berlin.alive()) == 2, 20, "they meet again", sites)


@pytest.mark.prove
def test_a_gateway_that_dies_while_the_control_process_is_behind_loses_no_entry(sites: list[Daemon]) -> None:
    berlin, _ = sites
    use_journal(berlin)
    before, gateway = forwarded(berlin), berlin.pid_of("gateway")
    berlin.process.send_signal(signal.SIGSTOP)
    try:
        for _ in range(BEYOND_A_SOCKET):
            served_by(berlin)
        os.kill(gateway, signal.SIGKILL)
    finally:
        berlin.process.send_signal(signal.SIGCONT)
    berlin.wait_for_log("gateway ended")
    wait_for(lambda: forwarded(berlin) >= before + BEYOND_A_SOCKET, 10, "the log has every request", sites)


@pytest.mark.prove
def test_a_released_agent_and_this_one_recover_each_others_journal(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _ = sites
    for program in (released_program(tmp_path, "e815cd27"), berlin.program):
        use_journal(berlin)
        before = forwarded(berlin)
        for _ in range(3):
            served_by(berlin)
        berlin.crash()
        berlin.program = program
        berlin.start().wait_ready(120)
        assert forwarded(berlin) == before + 3
        assert berlin.get("/1/audit/verify")["findings"] == []


def test_a_log_that_lost_its_end_is_found_out_by_its_witness(sites: list[Daemon]) -> None:
    berlin, paris = sites
    wait_for(lambda: is_witnessed_to_its_end(berlin), 20, "the log is witnessed", sites)
    berlin.cli("audit", "verify")
    berlin.stop()
    forget_the_last_entry(berlin.state_dir)
    berlin.start().wait_ready()
    wait_for(lambda: len(berlin.alive()) == 2, 20, "they meet again", [berlin, paris])

    def is_found_out() -> bool:
        """The stored receipt shows the loss also while the witness has not answered."""
        found = berlin.cli("audit", "verify", ok=False)
        objections = berlin.get("/1/status")["reasons"]
        return (
            found.returncode == 1
            and "the audit chain lacks its entry" in found.stderr
            and any("witness paris objects" in text for text in objections)
        )

    wait_for(is_found_out, 20, "the log lacks an entry, and paris objects", sites)
    reasons = paris.get("/1/status")["reasons"]
    assert any("audit log of berlin: its audit log ended at entry" in text for text in reasons)


def forget_the_last_entry(state_dir: Path) -> None:
    database = sqlite3.connect(state_dir / "atoll.db")
    with contextlib.closing(database), database:
        database.execute("DELETE FROM audit WHERE sequence = (SELECT max(sequence) FROM audit)")


def test_what_an_admin_orders_from_another_site_is_on_record(sites):
    berlin, paris = sites
    for command in ("audit accept berlin", "drain paris", "undrain paris", "reload paris"):
        berlin.cli(*command.split())
    orders = paris.json("audit", "report")["commands"]
    assert {order["command"] for order in orders} >= {"accept-audit-log", "drain", "undrain", "reload"}
    assert {order["site"] for order in orders} == {"berlin"}
