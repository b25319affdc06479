"""What the manual promises an operator, with a hub in a cloud and shops that nobody can call.

Only ``make prove`` runs it.
"""

import json
import shutil
import sys
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from daemon_cluster import has_finished, submit_job, wait_for
from installed_machine import InstalledMachine
from nat_networks import NEEDS_ROUTERS, SHUT, Firewall, internet
from network_scenarios import all_meet, answers, is_declared_dead, member, post, push_doubling, with_data
from rounds_faults import view
from serving_site import times_model

from tests.unit.cli.debian_packages import package

pytestmark = [*NEEDS_ROUTERS, pytest.mark.prove, pytest.mark.timeout(600)]
HUB = "hub.example.org"
SHOPS = ("ordinary", "strict", "proxied")
ONE = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}]}
BY_GRPC = """
import sys, numpy, tritonclient.grpc as grpc
given = grpc.InferInput("x", [1, 2], "FP32").set_data_from_numpy(numpy.float32([[1, 2]]))
print(grpc.InferenceServerClient("127.0.0.1:8001").infer(sys.argv[1], [given]).as_numpy("y").tolist())
"""
IN_THE_BROWSER = """
import json, sys, urllib.request
page, link = sys.argv[1].split("/#link=")
browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
browser.addheaders = [("Origin", page)]
browser.open(page + "/session", json.dumps({"link": link}).encode())
print(browser.open(page + sys.argv[2], *map(str.encode, sys.argv[3:])).read().decode())
"""
alerts = []


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        alerts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def net():
    with internet() as made:
        yield made


@pytest.fixture(scope="module")
def sites(net):
    cloud = net.cloud("hub")
    net.name(HUB, cloud)
    webhook = HTTPServer(("127.0.0.1", 9000), Webhook, bind_and_activate=False)
    webhook.socket.close()
    webhook.socket = cloud.new_socket()
    webhook.server_bind()
    webhook.server_activate()
    threading.Thread(target=webhook.serve_forever).start()
    net.stack.callback(webhook.shutdown)
    hub = with_data(
        net,
        "hub",
        cloud,
        '[alerts]\nwebhook = "http://127.0.0.1:9000/"\nafter_s = 1',
        f'mesh_port = 443\nannounce = ["{HUB}"]',
    )
    router = net.router("proxied", SHUT)
    router.start_proxy(443)
    shops = [
        with_data(net, "ordinary", net.shop("ordinary", Firewall(has_random_ports=True))),
        with_data(net, "strict", net.shop("strict", Firewall(tcp_ports=(443,)))),
        with_data(net, "proxied", router.machine("proxied"), router.proxy_settings()),
    ]
    machines = [InstalledMachine(site) for site in (hub, *shops)]
    for machine in machines:
        machine.begin()
        net.stack.callback(machine.end)
    every = [hub.found(), *(shop.join(hub) for shop in shops)]
    all_meet(every)
    for shop in shops:
        shutil.copy(hub.identity_dir / "admin.key", shop.identity_dir)
    for site in every:
        push_doubling(hub, site)
    for shop in shops:
        answers(hub, shop)
    return {site.name: site for site in every}


@pytest.mark.parametrize(("asking", "name"), [("hub", "strict"), ("ordinary", "proxied")])
def test_an_admin_examines_and_drains_a_shop_from_another_site(sites, asking, name):
    admin, shop = sites[asking], sites[name]
    assert f"site {name} (DE) is ready" in admin.cli("logs", name).stdout
    assert admin.cli("status", name).stdout.startswith(f"{name} is ready")
    wait_for(lambda: ": 0 problems" in admin.cli("doctor", name).stdout, 30, "is well", [shop])
    admin.cli("drain", name)
    assert shop.get("/1/status")["state"] == "draining"
    admin.cli("undrain", name)
    answers(admin, shop)
    fleet = admin.cli("hw", "drift", "--fleet").stdout
    assert all(site in fleet for site in sites), fleet


def test_a_shops_support_bundle_has_its_members_and_no_proxy_password(net, sites):
    file = sites["proxied"].folder / "support.tar.gz"
    sites["proxied"].cli("support-bundle", str(file))
    with tarfile.open(file) as archive:
        text = b"".join(archive.extractfile(entry).read() for entry in archive if entry.isfile())
    assert b"ordinary" in text
    assert (net.folder / "proxy.password").read_bytes().strip() not in text


@pytest.mark.parametrize("name", ["hub", "strict"])
def test_the_web_ui_has_the_reports_of_all_sites(sites, name):
    def ask(*words):
        link = sites[name].json("ui")["url"]
        return json.loads(sites[name].machine.run(sys.executable, "-c", IN_THE_BROWSER, link, *words))

    def reported():
        return {site["name"] for site in ask("/data/sites")["sites"] if site["version"]}

    wait_for(lambda: reported() == set(sites), 30, "all have reported", [sites[name]])
    flows = ask("/ask/proxied/data-flows", json.dumps({"arguments": '{"since": 0}'}))
    assert flows["name"] == "proxied"


@pytest.mark.parametrize("caller", ["hub", "strict"])
def test_a_shop_answers_a_grpc_client_of_another_site(sites, caller):
    answers(sites[caller], sites["proxied"])
    assert sites[caller].machine.run(sys.executable, "-c", BY_GRPC, "proxied") == "[[2.0, 4.0]]\n"


def test_a_version_that_a_shop_publishes_is_rolled_out_to_replicas_in_waves(sites):
    admin, every = sites["proxied"], list(sites.values())

    def serving(factor):
        replies = {site.name: json.loads(post(site, "/v2/models/m/infer", ONE)[1]) for site in every}
        assert all(reply["outputs"][0]["data"] == [factor] for reply in replies.values()), replies
        return {name for name, reply in replies.items() if reply["parameters"]["served_by"] == name}

    admin.cli("model", "push", str(times_model(admin.folder, 1)), "--name", "m", "--replicas", "3")
    replicas = wait_for(lambda: len(found := serving(1)) == 3 and found, 30, "three serve", every)
    (terms := admin.folder / "terms.toml").write_text(
        '[deployment.m]\nversion = "1"\nreplicas = 3\n[deployment.m.rollout]\nwaves = [33, 66]\nobserve_s = 2\n'
    )
    admin.cli("apply", str(terms))
    told = admin.cli("model", "push", str(times_model(admin.folder, 2)), "--name", "m").stdout
    assert "it is rolled out in waves" in told
    wait_for(lambda: serving(2) == replicas, 60, "all have the new version", every)


def test_a_job_that_one_shop_submits_has_its_result_at_another(sites):
    every, reader = list(sites.values()), sites["proxied"]
    job = submit_job(sites["strict"], epochs=1, sites_min=len(every), publish="digits", publish_if_worse=True)
    wait_for(lambda: has_finished(view(reader, job)), 120, "all are counted", every)
    reader.cli("job", "result", job, "--out", str(reader.folder / "result"))
    assert {"metrics.csv", "model.onnx"} <= {path.name for path in (reader.folder / "result").iterdir()}
    reader.cli("job", "audit", job)


def test_all_sites_witness_each_others_audit_logs(sites):
    for shop in SHOPS:
        answers(sites[shop], sites["hub"])
    for name, site in sites.items():

        def witnesses(site=site):
            return {witness["name"] for witness in site.get("/1/audit/verify")["witnesses"]}

        wait_for(lambda name=name: witnesses() == set(sites) - {name}, 60, "witnessed", [site])
        assert "sound: nothing was changed" in site.cli("audit", "verify").stdout


def test_all_are_upgraded_with_a_package_from_a_shop(sites):
    admin, every = sites["strict"], list(sites.values())
    file = package(admin.folder / "atoll.deb", "0.2.0")
    admin.cli("upgrade", str(file), "--all", "--waves", "25,50", "--observe", "2s")

    def states():
        found = [site.get("/1/upgrade") for site in every]
        return {(status["version"], status["release"]["here"]["stage"]) for status in found}

    wait_for(lambda: states() == {("0.2.0", "ended")}, 300, "all have it", every)
    all_meet(every)
    for shop in SHOPS:
        answers(sites["hub"], sites[shop])


@pytest.mark.parametrize("name", SHOPS)
def test_the_loss_of_a_shop_is_alerted(sites, name):
    hub = sites["hub"]
    alerts.clear()
    is_declared_dead(sites[name], [hub])
    wait_for(lambda: f"site {name} does not respond" in str(alerts), 90, "the alert", [hub])
    sites[name].regain_power()
    all_meet(list(sites.values()))


def test_a_shop_renews_its_certificate_and_a_hidden_issuer_points_to_the_hub(sites):
    hub, shop = sites["hub"], sites["proxied"]
    assert "good until" in shop.cli("renew").stdout
    hub.cli("issuer", "add", "strict", "--passphrase-file", str(hub.folder / "passphrase"))
    words = ("--name", "new", "--region", "south", "--tier", "edge", "--jurisdiction", "DE")
    told = wait_for(lambda: sites["strict"].cli("token", "create", *words), 10, "it is an issuer")
    assert "create the token at hub" in told.stdout + told.stderr
    assert "good until" in shop.cli("renew").stdout
    answers(hub, shop)
    answers(sites["strict"], shop)


def test_a_shop_is_restored_behind_another_router(net, sites):
    lost, hub = sites["ordinary"], sites["hub"]
    words = (str(lost.folder / "backup"), "--passphrase-file", str(hub.folder / "passphrase"))
    lost.cli("backup", *words)
    lost.lose_power()
    restored = sites["ordinary"] = net.site("restored", net.shop("restored"))
    restored.cli("restore", *words)
    restored.name = "ordinary"
    restored.start().wait_ready()
    for caller in ("hub", "proxied"):
        answers(sites[caller], restored)
    assert member(hub, restored)["address"] == restored.machine.public


def test_a_revoked_shop_is_shut_out_and_learns_why(sites):
    hub, shop, other = sites["hub"], sites["proxied"], sites["ordinary"]
    answers(other, shop)
    answers(shop, other)
    other.cli("site", "revoke", "proxied", "--reason", "stolen")
    for site in (hub, other):
        wait_for(lambda site=site: "proxied" not in site.alive(), 30, "it is no member", [site])
    wait_for(lambda: "stolen" in str(shop.get("/1/peers")), 60, "it learns why", [shop])
