"""Real sites, of this release and of 0.5, pass a model on to each other while they fetch it."""

import pytest
from daemon_cluster import Daemon, make_cluster, running, scratch, wait_for
from large_transfers import MIB, blob_path, push, write_large_model
from mesh_network import NEEDS_NAMESPACES, network, run, settings
from released_sites import RELEASE_0_5, released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), *NEEDS_NAMESPACES]
NAMES = ("origin", "old", "first", "second", "third")
MODEL_MIB = 48


def sent_copies(site) -> float:
    return int(run(*site.within, "cat", "/sys/class/net/eth0/statistics/tx_bytes")) / (MODEL_MIB * MIB)


def test_every_site_of_two_releases_gets_the_model_and_uploads_a_part():
    with scratch() as folder, network(len(NAMES)) as net:
        limited = f"{settings(net)}[serving]\nblob_bytes_per_s = {4 * MIB}\n[training]\nenabled = false\n"
        sites = [Daemon(folder, name, limited, host=net.host(n), within=net.within(n)) for n, name in enumerate(NAMES)]
        origin, *receivers = sites
        make_cluster(sites)
        receivers[0].program = released_program(folder / "code", RELEASE_0_5)
        with running(*sites):
            for site in sites:
                site.start().wait_ready()
            wait_for(lambda: all(len(site.alive()) == len(sites) for site in sites), 60, "all see all", sites)
            model = write_large_model(folder / "table", MODEL_MIB)
            blob = push(origin, model, *receivers)
            wait_for(lambda: all(blob_path(site, blob).exists() for site in receivers), 120, "all have it", sites)
            weights = model.with_suffix(".data").read_bytes()
            assert all(blob_path(site, blob).read_bytes() == weights for site in receivers)
            sent = {site.name: sent_copies(site) for site in sites}
            assert sent["origin"] < 2.0, sent
            assert min(sent.values()) > 0.15, sent
