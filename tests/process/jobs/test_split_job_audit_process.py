"""The audit logs of a job with a shared dataset, ranges, 4 bits and overlap name all that the sites have fetched."""

import json
import secrets

import pytest
from daemon_cluster import Daemon
from plain_rounds import CODE
from small_result_kills import four_sites

from agent.logic.audit.export_verification import read_rows
from agent.logic.audit.hash_chain import Decision, decoded

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(600)]

ROUNDS = 5
SOURCE = CODE.replace("int(data[0])", "np.random.default_rng().integers(1, 10**6).item()")
"""Each site makes other updates, although all have the same data."""


def export_sent_files(site: Daemon) -> list[Decision]:
    """Export and verify the site's log, and return its entries for files."""
    site.cli("audit", "export", str(path := site.folder / "audit.jsonl"))
    site.cli("audit", "verify", str(path))
    decisions = (decoded(row).decision for row in read_rows(iter(path.read_text().splitlines()[1:])))
    return [decision for decision in decisions if decision.kind == "blob"]


def test_each_fetched_file_has_an_entry_that_says_what_it_is() -> None:
    with four_sites(started=0) as fleet:
        hub, late = fleet.sites[0], fleet.sites[-1]
        for site in fleet.sites:
            site.configure('[training.shared]\ncode = "signers"\n')
        for role, count in (("train", 1200), ("val", 40)):
            (folder := hub.folder / "corpus" / role).mkdir(parents=True)
            records = ({"site": 1, "text": secrets.token_hex(1300)} for _ in range(count))
            (folder / "0.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
        fleet.start(*fleet.sites[:-1])
        hub.cli("dataset", "push", str(hub.folder / "corpus"), "--sites", hub.name, "--residency", "DE")
        fleet.submit(ROUNDS, [ROUNDS], SOURCE, dataset="shared:corpus", sites_min=3, ranges=3, overlap=0.4)
        fleet.wait_for_round(ROUNDS - 1)
        fleet.start(late)
        fleet.wait_for_parameters(late, ROUNDS - 1)
        fleet.release(ROUNDS)
        fleet.finish()

        fetched = {(site.name, note["blob"]) for site in fleet.sites for note in fleet.notes("fetched", site)}
        sent = {site: export_sent_files(site) for site in fleet.sites}
        entries = [entry for of_site in sent.values() for entry in of_site]
        assert fetched <= {(entry.name, entry.subject) for entry in entries}
        assert {entry.label for entry in entries} == {("DE",)}
        assert {(entry.content, entry.detail.partition(":")[0]) for entry in entries} == {
            ("dataset", "corpus"),
            *((content, fleet.job) for content in ("submitted", "update", "rounds")),
        }
        ranges = {note["blob"] for note in fleet.notes("averaged")}
        assert {entry.content for entry in entries if entry.subject in ranges} == {"rounds"}
        for site, of_site in sent.items():
            own = {blob for note in fleet.notes("trained", site) for blob in note["blobs"]}
            assert all((entry.content == "update") == (entry.subject in own) for entry in of_site)
            assert {pair for pair in fetched if pair[1] in own} <= {(entry.name, entry.subject) for entry in of_site}
