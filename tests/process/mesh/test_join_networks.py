"""Joining and renewing across real NAT, firewalls and a proxy. The sites of this file share one hub in a cloud."""

import json
import socket
import stat
import sys
from pathlib import Path

import pytest
from daemon_cluster import PASSPHRASE, token_for, wait_for
from inspecting_server import ISSUER
from nat_networks import NEEDS_ROUTERS, PROXY_PASSWORD, PROXY_USER, SHUT, Firewall, internet

from agent.cli.site.environment_proxy import VARIABLES
from agent.config.read import load
from agent.logic.identity.join_tokens import decode_token

pytestmark = NEEDS_ROUTERS
HUB = "hub.example.org"
NO_MDNS = "[discovery]\nmdns = false\n"
"""Saves a join that is to fail the seconds of browsing."""


@pytest.fixture(autouse=True)
def _no_proxy_of_this_machine(monkeypatch):
    for name in (*VARIABLES, "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="module")
def net():
    with internet() as made:
        yield made


@pytest.fixture(scope="module")
def hub(net):
    site = net.site("hub", net.cloud("hub"), listen="mesh_port = 443")
    net.name(HUB, site.machine)
    assert "private address" not in init(site, "--announce", HUB)
    return site.start().wait_ready()


@pytest.fixture(scope="module")
def proxied(net):
    """A router that lets nothing out but through its proxy, to port 443."""
    router = net.router("factory", SHUT)
    router.start_proxy(443)
    return router


def init(site, *more):
    (site.folder / "passphrase").write_text(PASSPHRASE)
    place = ("--name", site.name, "--region", "main", "--tier", "core", "--jurisdiction", "DE")
    return site.cli("init", *place, "--passphrase-file", str(site.folder / "passphrase"), *more).stdout


def seeds_after_joining(site, issuer, *more):
    return site.json("join", token_for(issuer, site.name), *more)["seeds"]


def refusal(site, issuer, *more):
    done = site.cli("join", token_for(issuer, site.name), *more, ok=False)
    assert done.returncode == 1
    assert not site.identity_dir.exists()
    return " ".join(done.stderr.split())


def finding(site, check):
    checks = json.loads(site.cli("doctor", "--json", ok=False).stdout)["checks"]
    return next(finding for finding in checks if finding["check"] == check)


def renews(site):
    return wait_for(lambda: site.json("renew")["renewed_by"], 60, "it renews", [site])


@pytest.mark.parametrize(
    ("name", "firewall"),
    [
        ("ordinary", Firewall()),
        ("mobile", Firewall(has_random_ports=True, allows_udp=False, mapping_s=30)),
        ("strict", Firewall(tcp_ports=(443,))),
    ],
)
def test_a_shop_joins_the_hub_in_the_cloud_and_keeps_only_its_name(net, hub, name, firewall):
    assert seeds_after_joining(net.site(name, net.shop(name, firewall)), hub) == [f"{HUB}:443"]


def test_a_hub_that_announces_nothing_is_told_so_by_init_doctor_and_join(net):
    machine = net.cloud("silent")
    silent, shop = net.site("silent", machine), net.site("shop", net.shop("shop"), NO_MDNS)
    assert "10.0.0.10 is a private address" in init(silent)
    assert "set [listen] announce" in finding(silent, "announced address")["mend"]
    silent.start().wait_ready()
    assert "only private addresses" in refusal(shop, silent, "--timeout", "1s")
    shop.configure(f'{NO_MDNS}seeds = ["{machine.public}:7411"]')
    assert seeds_after_joining(shop, silent, "--timeout", "3s") == [f"{machine.public}:7411"]
    silent.stop()
    silent.configure(listen=f'mesh_host = "{machine.public}"\nannounce = ["not-yet.example.org"]')
    assert "not-yet.example.org does not resolve" in finding(silent, "announced address")["evidence"]
    silent.start().wait_ready()
    seeds = seeds_after_joining(net.site("other", net.shop("other")), silent)
    assert seeds == [f"{machine.public}:7411", "not-yet.example.org:7411"]
    silent.stop()


def test_a_tower_with_only_ipv6_joins_a_hub_with_both_versions(net):
    both = net.site("both", net.server("both", ipv6=True)).found()
    v4, v6 = both.machine.address, both.machine.ipv6
    assert decode_token(token_for(both, "any")).seeds == ((v4, 7411), (v6, 7411))
    tower = net.site("tower", net.server("tower", ipv4=False, ipv6=True))
    assert seeds_after_joining(tower, both) == [f"[{v6}]:7411", f"{v4}:7411"]
    assert renews(tower.start().wait_ready())
    tower.stop()
    both.stop()


def test_a_forwarded_port_is_announced_in_place_of_the_mesh_port(net):
    router = net.router("office")
    office = net.site("office", router.machine("office"), listen=f'announce = ["{router.address}:8443"]')
    router.forward(office.machine, 8443, 7411)
    office.found()
    assert seeds_after_joining(net.site("far", net.shop("far")), office) == [f"{router.address}:8443"]
    near = net.site("near", router.machine("near"))  # the router does not turn its packets around
    assert seeds_after_joining(near, office)[0] == f"{office.machine.address}:7411"
    office.stop()


def test_the_proxy_of_the_environment_is_kept_and_renewal_uses_it(net, hub, proxied, monkeypatch):
    site = net.site("press", proxied.machine("press"), NO_MDNS)
    assert "$https_proxy" in refusal(site, hub, "--timeout", "1s")
    with monkeypatch.context() as patch:
        patch.setenv("HTTPS_PROXY", f"http://{PROXY_USER}:{PROXY_PASSWORD}@{proxied.inside}:3128")
        told = site.cli("join", token_for(hub, "press"), "--timeout", "3s").stdout
    network = load(site.config).network
    assert (network.proxy, network.proxy_user) == (f"http://{proxied.inside}:3128", PROXY_USER)
    assert stat.S_IMODE(network.proxy_password_file.stat().st_mode) == 0o600
    assert f"leads to {HUB}:443" in finding(site, "proxy")["evidence"]
    assert renews(site.start().wait_ready())
    site.stop()
    assert PROXY_PASSWORD not in told + site.config.read_text() + site.log()
    network.proxy_password_file.write_text("expired")
    assert "refuses the user or password" in finding(site, "proxy")["evidence"]
    assert "refuses the user or password" in site.start().wait_ready().cli("renew", ok=False).stderr
    site.stop()


def test_each_refusal_of_the_configured_proxy_names_its_remedy(net, hub, proxied):
    right = proxied.proxy_settings() + NO_MDNS
    site = net.site("lathe", proxied.machine("lathe"), right.partition("proxy_user")[0] + NO_MDNS)
    assert "it wants a password" in refusal(site, hub)
    site.configure(right.replace(":3128", ":3129"))
    assert "cannot be reached (Connection refused)" in refusal(site, hub)
    assert not finding(site, "proxy")["ok"]
    site.configure(f'{right}seeds = ["{HUB}:7411", "nobody.example.org:443"]')
    evidence = finding(site, "proxy")["evidence"]
    assert f"403 for {HUB}:7411: ask its administrator" in evidence
    assert "for nobody.example.org:443: it cannot reach that address" in evidence
    site.configure(right)
    assert seeds_after_joining(site, hub) == [f"{HUB}:443"]


@pytest.mark.parametrize("version", ["TLSv1_3", "TLSv1_2"])
def test_a_firewall_that_opens_tls_is_named_and_is_sent_nothing(net, hub, version):
    router, log = net.router(version), net.folder / f"{version}.log"
    script = str(Path(__file__).parents[1] / "inspecting_server.py")
    router.serve(8443, log, sys.executable, script, str(net.folder), "8443", version)
    router.nft("add rule ip home forwarded iifname inside tcp dport 443 redirect to :8443")
    told = refusal(net.site("watched", router.machine(f"{version}-site"), NO_MDNS), hub)
    assert "opens TLS" in told
    assert ISSUER in told
    assert f"exempt {HUB} from TLS inspection" in told
    assert f"name {HUB}" in log.read_text()
    assert {line for line in log.read_text().splitlines() if "received" in line} <= {"received 0"}


def test_the_doctor_sees_that_tls_is_opened_behind_the_proxy(net, proxied):
    inspector = net.server("inspector")
    script = str(Path(__file__).parents[1] / "inspecting_server.py")
    inspector.serve(443, net.folder / "inspector.log", sys.executable, script, str(net.folder), "443", "TLSv1_3")
    settings = f'{proxied.proxy_settings()}[discovery]\nseeds = ["{inspector.address}:443"]'
    found = finding(net.site("mill", proxied.machine("mill"), settings), "proxy")
    assert (found["ok"], ISSUER in found["evidence"]) == (False, True)


def test_tokens_and_renewals_follow_the_hubs_name_to_a_new_address(net, hub):
    early = net.site("early", net.shop("early")).join(hub)
    token = token_for(hub, "late")
    net.renumber(hub.machine)
    net.site("late", net.shop("late")).cli("join", token)
    assert renews(early)


def test_an_issuer_that_listens_nowhere_creates_no_token_and_needs_no_free_port(net):
    machine = net.shop("closed")
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        machine.new_socket(kind).bind(("0.0.0.0", 7411))
    site = net.site("closed", machine, "[network]\ninbound = false", "metrics_port = 0")
    assert "note" not in init(site)
    site.start().wait_ready()
    place = ("--name", "new", "--region", "main", "--tier", "edge", "--jurisdiction", "DE")
    assert "nobody could use a token" in site.cli("token", "create", *place, ok=False).stderr
    assert "no issuer can be called" in finding(site, "issuers")["evidence"]
    wait_for(lambda: "browsing on eth0" in site.log(), 10, "mDNS only browses", [site])
    site.stop()
