"""Real sites behind NAT keep a second copy of the model that only their hub serves, also if the hub runs 0.4."""

import shutil

import pytest
from daemon_cluster import that_met, wait_for
from nat_networks import NEEDS_ROUTERS, internet
from released_sites import ReleasedSite, released_program
from serving_site import times_model

pytestmark = NEEDS_ROUTERS


def test_pushing_a_lost_model_again_waits_for_the_sites_that_have_missed_it():
    with that_met({"hub": "DE", "shop": "DE"}) as sites:
        hub = sites[0]
        push = ("model", "push", str(times_model(hub.folder, 2)), "--name", "double", "--version", "1")
        hub.cli(*push, "--sites", "shop")
        for site in sites:
            site.stop()
            shutil.rmtree(site.state_dir / "blobs")
        for site in sites:
            site.start().wait_ready()
        wait_for(lambda: "keeps failing" in hub.cli("model", "status", "double").stdout, 90, of=sites)

        hub.cli(*push, "--sites", "shop")

        assert sites[1].model("double", "1")["state"] == "ready"


@pytest.mark.parametrize("release", ["", pytest.param("68b4605d", marks=pytest.mark.prove)])
def test_a_shop_keeps_the_model_of_the_hub_and_warns_when_its_copy_is_the_last(release):
    with internet() as net:
        hub = net.site("hub", net.server("hub"), kind=ReleasedSite)
        if release:
            hub.program = released_program(net.folder / "released", release)
        hub.found()
        shop = net.site("shop", net.shop("shop")).join(hub)
        hub.cli("model", "push", str(times_model(hub.folder, 2)), "--name", "double", "--sites", "hub")
        copy = shop.state_dir / "blobs/data" / hub.model("double", "1")["digest"]

        def shop_says(text, *words):
            wait_for(lambda: text in shop.cli(*words, ok=False).stdout, 60, text, [hub, shop])

        shop_says("the files of double:1 are at hub, shop", "model", "status", "double")
        shop.stop()
        shop.start().wait_ready()
        shop_says("a spare copy", "blobs", "list")
        copy.unlink()
        wait_for(copy.exists, 60, "the deleted copy is back", [hub, shop])
        hub.stop()
        shop_says("shop has the last copy of double:1", "model", "status")
        shop_says("shop has the last copy of double:1", "doctor")
