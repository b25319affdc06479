"""Streams of large blobs between real sites: kills, damage, the upload limit, and what must end a stream."""

import filecmp
import hashlib
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from daemon_cluster import Daemon, that_met, wait_for
from large_transfers import MIB, blob_path, count_streams, push, stored_chunks, transfer_processes, write_large_model

from agent.wire.limits import CHUNK_BYTES

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

SLOW = MIB
"""Bytes a second at which no transfer of these tests ends by itself in time."""


def settings(bytes_per_s: int) -> str:
    return f"[serving]\nblob_bytes_per_s = {bytes_per_s}\n[training]\nenabled = false\n"


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met({"berlin": "DE", "paris": "FR"}, lambda site: site.configure(settings(SLOW))) as every:
        yield every


def limit(site: Daemon, bytes_per_s: int) -> None:
    site.configure(settings(bytes_per_s))
    site.cli("reload")


def wait_for_stream(sites: list[Daemon], blob: str) -> int:
    """Wait until chunks arrive on a stream; return how many the receiver has then."""
    wait_for(lambda: all(map(count_streams, sites)), 60, "a stream is open", sites)
    before = stored_chunks(sites[1], blob)
    wait_for(lambda: stored_chunks(sites[1], blob) >= before + 2, 30, "chunks arrive", sites)
    return stored_chunks(sites[1], blob)


def begin(sites: list[Daemon], folder: Path, *more: str, size_mib: int = 96) -> tuple[Path, str]:
    limit(sites[0], SLOW)
    wait_for(lambda: not any(map(count_streams, sites)), 30, "earlier streams have ended", sites)
    model = write_large_model(folder, size_mib)
    blob = push(sites[0], model, sites[1], more=more)
    wait_for_stream(sites, blob)
    return model.with_suffix(".data"), blob


def finish(sites: list[Daemon], data: Path, blob: str) -> None:
    limit(sites[0], 0)
    wait_for(blob_path(sites[1], blob).exists, 30, "the blob is complete", sites)
    assert filecmp.cmp(blob_path(sites[1], blob), data, shallow=False)


def check_that_it_ends_the_stream(sites: list[Daemon], blob: str, *command: str) -> None:
    """The receiver's control process is stopped meanwhile, so that only the sender can end it."""
    sites[1].process.send_signal(signal.SIGSTOP)
    try:
        sites[0].cli(*command)
        wait_for(lambda: not count_streams(sites[0]), 5, "the sender ends the stream", sites)
    finally:
        sites[1].process.send_signal(signal.SIGCONT)
    wait_for(lambda: not any(map(count_streams, sites)), 15, "the stream ends", sites)
    # The file itself: its map of chunks is written by the control process, which has yet to catch up.
    partial = sites[1].state_dir / "blobs/partial" / blob
    before = hashlib.sha256(partial.read_bytes()).digest()
    time.sleep(1.5)
    assert not partial.exists() or hashlib.sha256(partial.read_bytes()).digest() == before
    assert not blob_path(sites[1], blob).exists()


def test_a_transfer_goes_on_after_a_kill_of_any_process_at_either_end(sites: list[Daemon], tmp_path: Path) -> None:
    data, blob = begin(sites, tmp_path / "killed")
    for site in sites:
        stored = stored_chunks(sites[1], blob)
        (process,) = transfer_processes(site)
        process.kill()
        wait_for(lambda process=process: not process.is_running(), 10, "its parent has seen its end")
        assert wait_for_stream(sites, blob) > stored
    for site in sites:
        stored = stored_chunks(sites[1], blob)
        (process,) = transfer_processes(site)
        site.kill()
        wait_for(lambda process=process: not process.is_running() or process.status() == "zombie", 10, "no orphan")
        site.start().wait_ready()
        assert wait_for_stream(sites, blob) >= stored + 2, "nothing is fetched twice"
    finish(sites, data, blob)
    wait_for(lambda: sites[1].model("killed", "1")["state"] == "ready", 30, "it is served", sites)
    assert not any("Traceback" in site.log() for site in sites)


def test_a_new_upload_limit_holds_for_a_running_stream(sites: list[Daemon], tmp_path: Path) -> None:
    data, blob = begin(sites, tmp_path / "limited")
    limit(sites[0], SLOW // 4)
    began, before = time.monotonic(), stored_chunks(sites[1], blob)
    time.sleep(3)
    arrived = stored_chunks(sites[1], blob) - before
    assert 1 <= arrived <= (time.monotonic() - began) * SLOW / 4 / CHUNK_BYTES + 3
    finish(sites, data, blob)


def test_the_sender_notices_a_damaged_chunk_and_the_receiver_never_stores_it(
    sites: list[Daemon], tmp_path: Path
) -> None:
    berlin, paris = sites
    data, blob = begin(sites, tmp_path / "damaged")
    with blob_path(berlin, blob).open("r+b") as file:
        for at in range(0, data.stat().st_size, 8 * MIB):
            file.seek(at)
            file.write(b"damage")
    limit(berlin, 0)
    wait_for(lambda: not blob_path(berlin, blob).exists(), 30, "the sender finds the damage", sites)
    berlin.wait_for_log("damaged")
    assert not blob_path(paris, blob).exists()
    shutil.copytree(data.parent, again := tmp_path / "again" / "damaged")
    push(berlin, again / "model.onnx", paris)
    wait_for(blob_path(paris, blob).exists, 90, "the repaired blob arrives", sites)
    assert filecmp.cmp(blob_path(paris, blob), data, shallow=False)


def test_a_changed_residency_ends_a_stream(sites: list[Daemon], tmp_path: Path) -> None:
    berlin = sites[0]
    secret = ("--passphrase-file", str(berlin.folder / "passphrase"))
    berlin.cli("trust", "group", "EU", "DE,FR", *secret)
    _, blob = begin(sites, tmp_path / "resident", "--residency", "EU")
    assert "paris" in berlin.cli("audit", "report", "--json").stdout
    check_that_it_ends_the_stream(sites, blob, "trust", "group", "EU", "DE", *secret)


def test_a_site_stops_fetching_a_model_that_it_is_no_longer_to_serve(sites: list[Daemon], tmp_path: Path) -> None:
    _, blob = begin(sites, tmp_path / "removed", size_mib=48)
    sites[0].cli("model", "remove", "removed:1", "--yes")
    wait_for(lambda: not any(map(count_streams, sites)), 20, "the stream ends", sites)
    assert not blob_path(sites[1], blob).exists()


def test_a_revocation_ends_a_stream(sites: list[Daemon], tmp_path: Path) -> None:
    _, blob = begin(sites, tmp_path / "revoked")
    check_that_it_ends_the_stream(sites, blob, "site", "revoke", "paris", "--yes")


def test_a_model_that_does_not_fit_is_refused_before_its_first_byte(tmp_path: Path) -> None:
    def limit_blobs(site: Daemon) -> None:
        site.configure(settings(0) + f"[storage]\nblob_bytes_max = {(100 if site.name == 'hub' else 60) * MIB}\n")

    with that_met({"hub": "DE", "tower": "DE"}, limit_blobs) as (hub, tower):
        too_large = str(write_large_model(tmp_path / "large", 101))
        refusal = hub.cli("model", "push", too_large, "--no-check", ok=False)
        assert "the quota for blobs is used up" in refusal.stderr
        assert not [*hub.state_dir.glob("blobs/data/*")], "not even its graph"

        model = write_large_model(tmp_path / "medium", 70)
        push(hub, model, tower)
        wait_for(lambda: "quota" in tower.get("/1/status")["models"][0]["reason"], 30, "the tower says why", [tower])
        assert not [*tower.state_dir.glob("blobs/data/*"), *tower.state_dir.glob("blobs/partial/*")]
        hub.cli("model", "push", str(model), "--no-check", "--no-wait", "--sites", "tower")  # needs no second copy
