"""Cloned disks on machines behind different routers, which cannot call each other. Only ``make prove`` runs it."""

import shutil

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, Firewall, internet
from network_scenarios import member

pytestmark = [*NEEDS_ROUTERS, pytest.mark.prove, pytest.mark.timeout(400)]


@pytest.mark.parametrize("original_is", ["running", "off", "unplugged"])
def test_the_original_stays_and_the_copy_is_enrolled(original_is):
    with internet() as net:
        cloud, firewall = net.cloud("hub"), Firewall(tcp_ports=(443,))
        net.name("hub.example.org", cloud)
        hub = net.site("hub", cloud, listen='announce = ["hub.example.org"]\nmesh_port = 443')
        hub.found()
        original = net.site("shop", net.shop("shop")).join(hub)
        copy = net.site("copy", net.shop("copy", firewall))
        every = [hub, original, copy]

        def is_at(site):
            row = member(hub, site)
            return row["status"] == "alive" and row["address"] == site.machine.public

        wait_for(lambda: is_at(original), 60, "it is a member", every)
        original.stop()
        shutil.copytree(original.state_dir, copy.state_dir)
        copy.name = "shop"
        if original_is != "off":
            original.start().wait_ready()
            wait_for(lambda: is_at(original), 60, "it is back", every)
        if original_is == "unplugged":
            original.machine.cable("down")
        copy.start().wait_ready()
        if original_is != "running":
            wait_for(lambda: is_at(copy), 60, "the copy takes its place", every)
        if original_is == "off":
            original.start().wait_ready()
        elif original_is == "unplugged":
            original.machine.cable("up")
        (row,) = wait_for(lambda: hub.admin.post("/1/sites/-/waiting")["machines"], 90, "one asks", every)
        assert (row["key"], row["address"]) == ("copy of shop", copy.machine.public)
        hub.cli("enrol", "accept", row["machine"], "--name", "shop-2")
        copy.name = "shop-2"
        wait_for(lambda: is_at(copy) and is_at(original), 90, "both are members", every)
        assert ("duplicate identity" in original.log()) == (original_is != "running")
