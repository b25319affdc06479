"""Large blobs through a relay, and to and from a site of the last release without streams."""

import filecmp
from pathlib import Path

import pytest
from daemon_cluster import wait_for
from large_transfers import MIB, blob_path, count_streams, push, stored_chunks, transfer_processes, write_large_model
from nat_networks import NEEDS_ROUTERS, Firewall, internet
from released_sites import ReleasedSite, released_program

pytestmark = [pytest.mark.timeout(240), *NEEDS_ROUTERS]

WITHOUT_STREAMS = "fccbd13f8"
"""The commit of 0.5."""
NO_TRAINING = "[training]\nenabled = false\n"


def test_a_stream_passes_a_relay_between_two_routers(tmp_path: Path) -> None:
    with internet() as net:
        # Its quota keeps the hub from fetching the blob, and becoming a source.
        hub = net.site("hub", net.server("hub"), f"{NO_TRAINING}[storage]\nblob_bytes_max = {MIB}\n").found()
        limited = f"{NO_TRAINING}[serving]\nblob_bytes_per_s = {6 * MIB}\n"
        shops = [net.site(name, net.shop(name, Firewall(has_random_ports=True)), limited) for name in ("east", "west")]
        east, west = (shop.join(hub) for shop in shops)
        wait_for(lambda: all(len(shop.alive()) == 3 for shop in shops), 60, "all meet", shops)
        model = write_large_model(tmp_path / "relayed", 24)
        key = ("--admin-key", str(hub.identity_dir / "admin.key"))
        before = hub.machine.traffic_bytes()
        blob = push(east, model, west, more=key)
        wait_for(lambda: stored_chunks(west, blob) > 8 and all(map(count_streams, shops)), 60, "a stream runs", shops)
        wait_for(blob_path(west, blob).exists, 60, "the blob is complete", shops)
        assert filecmp.cmp(blob_path(west, blob), model.with_suffix(".data"), shallow=False)
        assert hub.machine.traffic_bytes() - before > 2 * 24 * MIB
        assert not blob_path(hub, blob).exists()


def test_a_site_without_streams_sends_and_receives_chunk_by_chunk(tmp_path: Path) -> None:
    with internet() as net:
        old = net.site("old", net.server("old"), NO_TRAINING, kind=ReleasedSite)
        old.program = released_program(net.folder / "released", WITHOUT_STREAMS)
        new = net.site("new", net.server("new"), NO_TRAINING).join(old.found())
        wait_for(lambda: len(old.alive()) == len(new.alive()) == 2, 60, "they meet", [old, new])
        key = ("--admin-key", str(old.identity_dir / "admin.key"))
        for sender, receiver in ((old, new), (new, old)):
            model = write_large_model(tmp_path / f"from-{sender.name}", 24)
            blob = push(sender, model, receiver, more=key)
            wait_for(blob_path(receiver, blob).exists, 60, f"{receiver.name} has the blob", [old, new])
            assert filecmp.cmp(blob_path(receiver, blob), model.with_suffix(".data"), shallow=False)
        assert not transfer_processes(new)
