"""Real sites, of this release and of 0.5, pass a model on to each other while they fetch it."""

import pytest
from daemon_cluster import admit, found, running, scratch, wait_for
from large_transfers import MIB, blob_path, push, write_large_model
from released_sites import released_program

pytestmark = pytest.mark.process
RELEASE_0_5 = "fccbd13f8"


def readers_of(site, blob) -> set[str]:
    """The sites that have read the blob there, by its audit log."""
    entries = site.json("audit", "show", "--kind", "blob")["entries"]
    return {entry["to"] for entry in entries if blob[:12] in str(entry)}


def test_every_site_of_two_releases_gets_the_model_and_uploads_a_part():
    with scratch() as folder:
        origin = found(folder, "origin", extra=f"[serving]\nblob_bytes_per_s = {4 * MIB}")
        sites = [admit(origin, name) for name in ("old", "first", "second", "third")]
        sites[0].program = released_program(folder / "code", RELEASE_0_5)
        with running(origin, *sites):
            for site in (origin, *sites):
                site.start().wait_ready()
            wait_for(lambda: all(len(site.alive()) == 5 for site in (origin, *sites)), 60, "all see all", sites)
            model = write_large_model(folder / "table", 48)
            before = {site: sent_bytes(site) for site in (origin, *sites)}
            blob = push(origin, model, *sites)
            wait_for(lambda: all(blob_path(site, blob).exists() for site in sites), 120, "all have it", sites)
            sent = {site.name: (sent_bytes(site) - earlier) / (48 * MIB) for site, earlier in before.items()}
            weights = model.with_suffix(".data").read_bytes()
            assert all(blob_path(site, blob).read_bytes() == weights for site in sites)
            print(sent)
            assert sent.pop("origin") < 2.0
            assert min(sent.values()) > 0.1
