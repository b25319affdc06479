"""A German hub and two French shops with ``inbound = false`` on loopback, as operators and auditors see them."""

import csv
import json
import socket
import urllib.error
import urllib.request

import psutil
import pytest
from daemon_cluster import Daemon, admit, found, running, scratch, start_together, token_for, wait_for
from onnx import TensorProto, helper
from serving_site import save_model

from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

SETTING = '[network] relay_in = ["DE"]'


def configure(shop, hub, more=""):
    shop.configure(f'[discovery]\nmdns = false\nseeds = ["{hub.host}:7411"]\n[network]\ninbound = false\n{more}')


def push(at, holder, hub, *more):
    """Publish ``AT-to-HOLDER``, which only ``holder`` serves; no two models have the same bytes."""
    name, tensor = f"{at.name}-to-{holder.name}", (TensorProto.FLOAT, ["n"])
    node = helper.make_node("Identity", ["x"], [name])
    file = save_model(at.folder / f"{name}.onnx", [node], [("x", *tensor)], [(name, *tensor)])
    key = str(hub.identity_dir / "admin.key")
    at.cli(
        "model", "push", str(file), "--name", name, "--version", "1", "--sites", holder.name, "--admin-key", key, *more
    )


def infer(site, model):
    """The status, and who has answered or the error."""
    body = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [7]}]}
    request = urllib.request.Request(
        f"http://{site.http}/v2/models/{model}/infer", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, json.load(response)["parameters"]["served_by"]
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)["error"]


def wait_until_served(asker, model, holder, sites):
    wait_for(lambda: infer(asker, model) == (200, holder.name), 40, f"{holder.name} answers {asker.name}", sites)


def members(site):
    return {row["name"]: row for row in site.get("/1/members")["members"]}


def checks(site):
    return {row["check"]: row for row in site.get("/1/doctor")["checks"]}


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        hub = found(folder, "hub", "DE", extra="[discovery]\nmdns = false")
        every = [hub, admit(hub, "lyon", "FR"), admit(hub, "paris", "FR")]
        for shop in every[1:]:
            configure(shop, hub)
        with running(*every):
            start_together(*every)
            yield every


def test_the_hub_and_a_shop_exchange_models_and_requests_without_a_relay(sites):
    hub, lyon, _ = sites
    for at, holder in ((hub, lyon), (lyon, hub)):
        push(at, holder, hub)
        wait_until_served(at, f"{at.name}-to-{holder.name}", holder, sites)
        report = at.json("audit", "report")
        assert {(row["kind"], row["name"]) for row in report["rows"]} >= {
            ("blob", holder.name),
            ("forward", holder.name),
        }
        assert report["relayed"] == []
    assert (members(hub)["lyon"]["connection"], members(lyon)["hub"]["connection"]) == ("reversed", "direct")
    assert "network   home relay of 2 sites" in hub.cli("status").stdout
    assert "accepts no calls; reached through hub" in lyon.cli("status").stdout


def test_a_request_that_no_relay_may_carry_is_refused_with_the_setting(sites):
    paris = sites[2]
    wait_for(lambda: SETTING in infer(paris, "hub-to-lyon")[1], 20, "the setting is named", sites)
    assert infer(paris, "hub-to-lyon")[0] == 503


def test_a_german_hub_does_not_relay_between_french_shops_unasked(sites):
    hub, lyon, paris = sites
    doctor = paris.cli("doctor", "--problems", ok=False)
    assert doctor.returncode == 1
    assert f"{SETTING} at paris and lyon" in doctor.stdout
    assert SETTING in checks(hub)["relay residency"]["evidence"]
    assert SETTING in lyon.cli("members").stdout
    assert members(lyon)["paris"]["connection"] == ""
    assert hub.get("/1/audit/report")["relayed"] == []


def test_with_relay_in_the_shops_exchange_models_and_requests(sites):
    hub, lyon, paris = sites
    for shop in (lyon, paris):
        configure(shop, hub, 'relay_in = ["DE"]')
        assert "restart" not in shop.cli("reload").stdout
    for shop, other in ((lyon, paris), (paris, lyon)):
        wait_for(lambda: members(shop)[other.name]["via"] == "hub", 40, "the way is known", sites)  # noqa: B023
    for at, holder in ((lyon, paris), (paris, lyon)):
        push(at, holder, hub, "--residency", "FR")  # so the hub cannot keep a copy to pass on
        wait_until_served(at, f"{at.name}-to-{holder.name}", holder, sites)
    for site in sites:
        wait_for(lambda: all(row["ok"] for row in checks(site).values()), 20, "no problem", sites)  # noqa: B023
    assert "relay residency" not in checks(hub)
    # Requests can use the relay before the first probe has crossed it.
    wait_for(lambda: members(lyon)["paris"]["rtt_ms"], 20, "a probe is answered", sites)
    row = members(lyon)["paris"]
    assert (row["connection"], row["hidden"], row["homes"]) == ("relayed", True, ["hub"])
    assert row["rtt_ms"] > 0
    assert row["last_heard_at"] > 0
    assert "relayed by hub" in lyon.cli("members").stdout


def test_an_application_keeps_its_identity_through_the_relay(sites):
    hub, lyon, paris = sites
    (hub.folder / "applications.toml").write_text('[application.acme]\nresidency = ["FR"]\n[application.bolt]')
    hub.cli("apply", str(hub.folder / "applications.toml"), "--yes")
    acme, bolt = (hub.json("app", "token", "create", name, "--fleet")["token"] for name in ("acme", "bolt"))
    with SmallModelServer("m") as server:
        configure(paris, hub, f'relay_in = ["DE"]\n[upstreams.gpu]\nurl = "{server.url}"\nshared_cache = true')
        paris.cli("reload")
        key = str(hub.identity_dir / "admin.key")
        paris.cli("model", "push", "m", "--upstream", "gpu", "--name", "chat", "--admin-key", key)

        def find_salt(site, headers):
            body = json.dumps({"model": "chat", "messages": [{"role": "user", "content": "one"}]}).encode()
            request = urllib.request.Request(f"http://{site.http}/v1/chat/completions", body, headers)
            with wait_for(lambda: urllib.request.urlopen(request, timeout=60), 40, "paris answers", sites) as response:
                assert response.headers["Atoll-Served-By"] == "paris"
            return server.asked[-1][2]["cache_salt"]

        salts = [{find_salt(site, {"Authorization": f"Bearer {token}"}) for site in sites} for token in (acme, bolt)]
        salts.append({find_salt(lyon, {"Atoll-Application": "acme", "Atoll-Tenant": "acme"})})
    assert [len(found) for found in salts] == [1, 1, 1]
    assert len(set.union(*salts)) == 3
    assert members(lyon)["paris"]["connection"] == "relayed"
    rows = lyon.json("usage", "--application", "acme", "--by", "site,served_by")["rows"]
    completed = {(row["site"], row["served_by"]): row["requests"] for row in rows if row["outcome"] == "completed"}
    assert completed == {(site.name, "paris"): 1 for site in sites}


def test_withdrawing_relay_in_at_one_shop_ends_the_open_connections_in_both_directions(sites):
    hub, lyon, paris = sites
    pairs = ((lyon, "lyon-to-paris", paris), (paris, "paris-to-lyon", lyon))
    for pair in pairs:
        wait_until_served(*pair, sites)
    configure(lyon, hub)
    lyon.cli("reload")
    wait_for(lambda: checks(hub)["relay"]["evidence"].endswith("now: 0"), 20, "the hub carries nothing", sites)
    assert [infer(asker, model)[0] for asker, model, _ in pairs] == [503, 503]

    configure(lyon, hub, 'relay_in = ["DE"]')
    lyon.cli("reload")
    for pair in pairs:
        wait_until_served(*pair, sites)


def test_a_shop_has_no_socket_for_other_sites(sites):
    def bound(site):
        processes = [psutil.Process(site.process.pid), *site.children()]
        return {
            (connection.type, connection.laddr.port)
            for process in processes
            for connection in process.net_connections("inet")
            if connection.status == psutil.CONN_LISTEN or connection.type == socket.SOCK_DGRAM
        }

    hub, lyon, _ = sites
    of_applications = {(socket.SOCK_STREAM, port) for port in (8000, 8001, 8002)}
    assert bound(lyon) == of_applications
    assert {(socket.SOCK_STREAM, 7411), (socket.SOCK_DGRAM, 7411)} <= bound(hub)


def test_the_audit_log_of_a_shop_names_the_relay_and_its_jurisdiction(sites):
    _, lyon, paris = sites
    for shop, other in ((lyon, paris), (paris, lyon)):
        report = shop.json("audit", "report", "--jurisdiction", "FR")
        assert all(row["is_within"] for row in report["rows"])
        assert {(row["kind"], row["relay"], row["relay_jurisdiction"], row["name"]) for row in report["relayed"]} >= {
            ("blob", "hub", "DE", other.name)
        }
        assert {row["kind"] for row in shop.get("/1/audit/flows")["relayed"]} == {"blob", "forward"}
    assert "this passed a relay" in lyon.cli("audit", "report").stdout
    rows = csv.DictReader(lyon.cli("audit", "report", "--relays-csv").stdout.splitlines())
    assert {(row["sender"], row["relay jurisdiction"], row["receiver"]) for row in rows} == {("lyon", "DE", "paris")}


def test_the_hub_reports_what_it_carried_apart_from_its_own_data(sites):
    hub, lyon, paris = sites
    sent = sum(row["bytes"] for row in lyon.get("/1/audit/report")["relayed"])
    paris.stop()  # a relay records a connection when it ends

    def carried():
        return {(row["sender"], row["name"]): row for row in hub.get("/1/audit/report")["relayed"]}

    wait_for(lambda: checks(hub)["relay"]["evidence"].endswith("now: 0"), 30, "all end", sites)
    assert set(carried()) == {("lyon", "paris"), ("paris", "lyon")}
    row = carried()["lyon", "paris"]
    assert (row["kind"], row["relay_jurisdiction"], row["sender_jurisdiction"]) == ("carried", "DE", "FR")
    assert row["bytes"] > sent > 0
    assert {row["kind"] for row in hub.json("audit", "report")["rows"]} == {"blob", "forward"}
    assert "As a relay, this site carried this for other sites" in hub.cli("audit", "report").stdout


@pytest.mark.parametrize(("number", "told"), [(0, "As a relay, hub carried"), (1, "Of what left lyon, this passed")])
def test_a_verified_export_shows_relays(sites, number, told):
    site = sites[number]
    file, cluster = site.folder / "audit.jsonl", site.get("/1/status")["cluster"]
    site.cli("audit", "export", str(file))
    verify = ("audit", "verify", str(file), "--cluster", cluster)
    assert told in site.cli(*verify).stdout
    file.write_text("".join(line for at, line in enumerate(file.read_text().splitlines(keepends=True)) if at != 2))
    cut = site.cli(*verify, ok=False)
    assert (cut.returncode, told in cut.stdout) == (1, False), "a damaged log proves no sums"


def test_a_shop_without_seeds_returns_each_time_that_its_database_is_lost():
    with scratch() as folder:
        hub = found(folder, "hub", "DE", extra="[discovery]\nmdns = false")
        shop = Daemon(folder, "kiel", "[discovery]\nmdns = false\n[network]\ninbound = false")
        with running(hub, shop):
            shop.cli("join", token_for(hub.start().wait_ready(), "kiel"))
            shop.start().wait_ready()
            for _ in range(2):
                before = shop.get("/1/status")["boot_epoch"]
                shop.stop()
                (shop.state_dir / "atoll.db").write_bytes(bytes(8192))
                shop.start().wait_ready()
                assert shop.get("/1/status")["boot_epoch"] > before
                wait_for(lambda: not hub.cli("status", "kiel", ok=False).returncode, 60, "it is back", [hub, shop])
            assert "duplicate identity" not in hub.log() + shop.log()
