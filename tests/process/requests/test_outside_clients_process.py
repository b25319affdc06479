"""Clients outside a real fleet, with TLS: the check, the list of addresses, the Python client and HAProxy.

The hub in France has the models. Berlin and Hamburg are towers with public addresses. The shop runs release 0.4.
"""

import http.client
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import pytest
from certificates import certificate
from daemon_cluster import ROOT, new_address, that_met, wait_for
from namespaces import MUST_RUN, lan, why_not
from released_sites import RELEASE_0_4, released_program

from agent.client import Client, Refused
from tests.debian_programs import CACHE, library_path, unpacked_program
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.system, pytest.mark.timeout(600)]
CHAT = {"model": "chat", "messages": [{"role": "user", "content": "one two"}]}
CATALOG = """
[application.phone]
[application.narrow]
models = ["chat"]
[application.german]
residency = ["DE"]
[fallback.chat]
model = "spare"
"""
SLOW_SITE = """
import asyncio, ssl, sys
from aiohttp import web

async def answer(request):
    await asyncio.sleep(float(request.query.get("takes_s", 0)))
    return web.Response()

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
app = web.Application()
app.router.add_route("*", "/{path:.*}", answer)
web.run_app(app, port=8000, ssl_context=tls)
"""
SILENCE_S = 25
"""A little longer than the recipe waits for a site whose packets are lost."""


class Fleet(SimpleNamespace):
    @contextmanager
    def open(self, host, path, token="phone", body=None, headers=()):
        headers = {"Content-Type": "application/json", **dict(headers)}
        if token:
            headers["Authorization"] = f"Bearer {self.tokens[token]}"
        tls = ssl.create_default_context(cafile=self.authorities)
        with closing(http.client.HTTPSConnection(host, 8000, timeout=30, context=tls)) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            with connection.getresponse() as response:
                yield response

    def call(self, *arguments, **options):
        with self.open(*arguments, **options) as response:
            return response.status, json.load(response)

    def chat(self, host, token="phone"):
        return self.call(host, "/v1/chat/completions", token, CHAT)

    def check(self, site, token="phone", model="chat", headers=()):
        return self.call(site.host, f"/v2/models/{model}/available", token, headers=headers)

    def listed(self, site, token="phone"):
        return {address["site"] for address in self.call(site.host, "/v2/addresses", token)[1]["addresses"]}

    def create_token(self, name, *options):
        self.tokens[name] = self.hub.json("app", "token", "create", name, *options)["token"]

    def client(self, token="phone"):
        towers = [url_of(self.hamburg), self.berlin.host]
        return Client(url=url_of(self.berlin), token=self.tokens[token], nearest_of=towers, timeout_s=3600)


def url_of(site):
    return f"https://{site.http}"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("outside")
    addresses = {name: new_address() for name in ("hub", "berlin", "hamburg", "balancer")}
    chain, key = certificate(folder, *addresses.values())

    def settings(site):
        if site.name == "shop":
            site.program = released_program(site.folder / "released", RELEASE_0_4)
            return
        site.host = addresses[site.name]
        listen = f'http_certificate = "{chain}"\nhttp_key = "{key}"\npublic_url = "{url_of(site)}"'
        extra = f'[serving]\nserver_name = "{site.name}"\n'
        if site.name == "hub":
            for name, url in (("chat", server.url), ("spare", spare.url)):
                extra += f'[upstreams.{name}]\nurl = "{url}"\nshared_cache = true\n'
        site.configure(extra, listen)

    with (
        SmallModelServer("m") as server,
        SmallModelServer("s") as spare,
        that_met({"hub": "FR", "berlin": "DE", "hamburg": "DE", "shop": "DE"}, settings) as sites,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("SSL_CERT_FILE", str(chain))
        found = Fleet(server=server, authorities=chain, key=key, tokens={}, **{site.name: site for site in sites})
        found.balancer = addresses["balancer"]
        found.hub.cli("model", "push", "m", "--upstream", "chat", "--name", "chat")
        found.hub.cli("model", "push", "s", "--upstream", "spare", "--name", "spare")
        (folder / "catalog.toml").write_text(CATALOG)
        found.hub.cli("apply", str(folder / "catalog.toml"), "--yes")
        for name in ("phone", "narrow", "german"):
            found.create_token(name, "--fleet")
        found.create_token("balancer", "--fleet", "--scope", "read")
        checks = [(site, f"{model}/versions/1") for site in sites[:-1] for model in ("chat", "spare")]
        wait_for(lambda: all(found.check(site, "balancer", model)[0] == 200 for site, model in checks), of=sites)
        yield found


@contextmanager
def run_recipe(chain, key, *, bind, sites, token="", within=()):
    """The manual's configuration, with only its addresses, files and account replaced."""
    page = (ROOT / "docs/operate/outside-clients.md").read_text()
    recipe = re.search(r"```text\n(global\n.*?)```", page, re.DOTALL)[1]
    pem = key.with_name("haproxy.pem")
    pem.write_text(chain.read_text() + key.read_text())
    for shown, real in {
        "user haproxy": "",
        ":443": bind,
        "/etc/haproxy/ai.example.org.pem": pem,
        "/etc/ssl/certs/ca-certificates.crt": chain,
        "berlin.ai.example.org:8000": sites[0],
        "hamburg.ai.example.org:8000": sites[1],
        "berlin.ai.example.org": "localhost",
        "hamburg.ai.example.org": "localhost",
    }.items():
        assert shown in recipe
        recipe = recipe.replace(shown, str(real))
    assert "example.org" not in recipe
    pem.with_suffix(".cfg").write_text(recipe)
    command = [unpacked_program("haproxy", CACHE / "haproxy", ("haproxy",)), "-db", "-f", pem.with_suffix(".cfg")]
    environment = {"ATOLL_TOKEN": token, "LD_LIBRARY_PATH": library_path(CACHE / "haproxy")}
    log = pem.with_suffix(".log")
    with log.open("w") as output, subprocess.Popen([*within, *command], env=environment, stderr=output) as process:
        try:
            yield log
        finally:
            process.kill()


@pytest.fixture(scope="module")
def haproxy(fleet):
    sites, token = (fleet.berlin.http, fleet.hamburg.http), fleet.tokens["balancer"]
    with run_recipe(fleet.authorities, fleet.key, bind=f"{fleet.balancer}:8000", sites=sites, token=token) as log:
        wait_for(lambda: balanced_sites(fleet) == {"berlin", "hamburg"}, what=f"HAProxy starts, see {log}")
        yield log


def balanced_sites(fleet, headers=()):
    return {fleet.call(fleet.balancer, "/v2", "balancer", headers=headers)[1]["name"] for _ in range(12)}


def count_requests(fleet, site):
    statistics = fleet.call(site.host, "/v2/models/chat/stats", "balancer")[1]["model_stats"][0]["inference_stats"]
    return statistics["success"]["count"] + statistics["fail"]["count"]


def test_the_check_follows_the_token_and_the_residency_and_counts_nothing(fleet):
    asked = len(fleet.server.asked)
    assert fleet.check(fleet.berlin) == (200, {"name": "chat", "answered_by": "chat:1"})
    status, answer = fleet.check(fleet.berlin, "german")
    assert status == 503
    assert "application.german" in answer["error"]
    assert fleet.check(fleet.berlin, headers={"Atoll-Residency": "DE"})[0] == 503
    assert fleet.check(fleet.berlin, None)[0] == 401
    assert fleet.check(fleet.berlin, "narrow", "spare")[0] == 403
    assert fleet.check(fleet.berlin, model="unknown")[0] == 404
    assert len(fleet.server.asked) == asked
    assert count_requests(fleet, fleet.berlin) == 0
    assert fleet.call(fleet.berlin.host, "/v2/usage")[1]["rows"] == []


def test_the_list_has_the_sites_that_the_application_and_its_token_allow(fleet):
    fleet.create_token("french", "--fleet", "--scope", "infer:*", "--jurisdictions", "FR")
    fleet.create_token("own", "--scope", "infer:*")
    assert fleet.listed(fleet.hub) == {"hub", "berlin", "hamburg"}
    assert fleet.listed(fleet.hub, "german") == {"berlin", "hamburg"}
    assert wait_for(lambda: fleet.listed(fleet.hub, "french")) == {"hub"}
    assert fleet.listed(fleet.hub, "own") == {"hub"}
    assert fleet.call(fleet.hub.host, "/v2/addresses", None)[0] == 401
    assert fleet.call(fleet.hub.host, "/v2/addresses?model=spare", "narrow")[0] == 403


def test_a_site_of_0_4_forwards_to_public_sites_and_keeps_its_client(fleet):
    client = Client(url=f"http://{fleet.shop.http}", nearest_of=fleet.berlin.host)
    assert "two one" in str(wait_for(lambda: client.ask("chat", CHAT), of=[fleet.shop]))


def test_the_client_sends_no_data_to_its_first_site_if_that_is_outside_the_residency(fleet):
    with pytest.raises(Refused, match="no site that this client may use"):
        fleet.client().ask("chat", CHAT, residency="FR")
    client = Client(url=url_of(fleet.berlin), token=fleet.tokens["phone"], nearest_of=fleet.hub.host)
    assert "two one" in str(client.ask("chat", CHAT, residency="FR"))
    assert count_requests(fleet, fleet.berlin) == 0


def test_the_client_goes_on_at_another_site_when_its_gateway_hangs(fleet):
    client = fleet.client()
    answer = client.ask("chat", CHAT)
    (used,) = (site for site in (fleet.berlin, fleet.hamburg) if count_requests(fleet, site))
    gateway = used.pid_of("gateway")
    os.kill(used.process.pid, signal.SIGSTOP)  # or it would replace the gateway before the client gives up
    os.kill(gateway, signal.SIGSTOP)
    try:
        assert client.ask("chat", CHAT) == answer
    finally:
        os.kill(gateway, signal.SIGCONT)
        os.kill(used.process.pid, signal.SIGCONT)
    wait_for(lambda: fleet.listed(fleet.hub) == fleet.listed(used) == {"hub", "berlin", "hamburg"}, 60)


def test_the_recipe_asks_each_site_for_its_own_certificate():
    """Without ``sni``, HAProxy 3.3 asks for the balancer's name. Debian's 2.6, which the other tests run, does not."""
    servers = re.findall(r"(?m)^ +server \w+ (\S+):8000 (.*)", (ROOT / "docs/operate/outside-clients.md").read_text())
    assert servers
    assert all(f"sni str({host}) verifyhost {host}" in options for host, options in servers)


@pytest.mark.usefixtures("haproxy")
def test_haproxy_passes_on_a_token_before_the_next_exists_and_a_leaving_client_stops_the_model(fleet):
    fleet.server.pause.clear()
    try:
        with fleet.open(fleet.balancer, "/v1/chat/completions", body=CHAT | {"stream": True}) as response:
            assert b"two " in response.readline()
            assert not fleet.server.left.is_set()
        wait_for(fleet.server.left.is_set)
    finally:
        fleet.server.pause.set()


@pytest.mark.usefixtures("haproxy")
def test_haproxy_keeps_an_idempotency_key_at_one_site(fleet):
    assert len(balanced_sites(fleet, {"Idempotency-Key": "order-17"})) == 1


def test_a_drained_site_leaves_the_balancer_and_the_lists_until_it_is_back(fleet, haproxy):
    fleet.berlin.cli("drain")
    wait_for(lambda: balanced_sites(fleet) == {"hamburg"})
    assert "draining" in fleet.check(fleet.berlin)[1]["error"]
    wait_for(lambda: fleet.listed(fleet.hub) == fleet.listed(fleet.berlin) == {"hub", "hamburg"})
    fleet.berlin.cli("undrain")
    wait_for(lambda: "chat/berlin is UP" in haproxy.read_text())
    wait_for(lambda: balanced_sites(fleet) == {"berlin", "hamburg"})


def test_a_failing_server_leaves_only_the_fallback_and_returns_without_traffic(fleet):
    def has_only_fallback(site):
        assert fleet.chat(site.host)[0] == 200
        answers = {fleet.check(site, token)[1]["answered_by"] for token in ("phone", "balancer")}
        return answers == {"spare:1"} and fleet.check(site, "narrow")[0] == 503

    fleet.server.refusal = 500, {"error": {"message": "broken"}}
    wait_for(lambda: has_only_fallback(fleet.berlin))
    wait_for(lambda: has_only_fallback(fleet.hub))
    fleet.server.refusal = None
    wait_for(lambda: fleet.check(fleet.berlin, "narrow")[0] == 200, 60)
    assert fleet.chat(fleet.berlin.host, "narrow")[0] == 200


@pytest.mark.usefixtures("haproxy")
def test_no_request_fails_after_a_tower_has_died(fleet):
    fleet.berlin.crash()
    assert [fleet.chat(fleet.balancer)[0] for _ in range(6)] == [200] * 6
    assert "two one" in str(fleet.client().ask("chat", CHAT))
    wait_for(lambda: fleet.listed(fleet.hamburg) == {"hub", "hamburg"})


def test_a_tower_without_peers_is_ready_but_fails_the_check(fleet, haproxy):
    before = len(haproxy.read_text())
    fleet.hub.crash()
    wait_for(lambda: "chat/hamburg is DOWN, reason: Layer7 wrong status, code: 503" in haproxy.read_text()[before:], 60)
    assert fleet.call(fleet.hamburg.host, "/v2/health/ready")[0] == 200
    status, answer = fleet.chat(fleet.balancer)
    assert status == 503
    assert "chat" in answer["error"]["message"]


@pytest.mark.skipif(bool(why_not()) and not MUST_RUN, reason=why_not())
def test_haproxy_waits_for_a_slow_model_but_not_for_a_site_whose_packets_are_lost(tmp_path):
    chain, key = certificate(tmp_path)
    tls = ssl.create_default_context(cafile=chain)
    entrance = str(tmp_path / "in")  # a Unix socket can be reached from outside the namespace

    def connect():
        plain = stack.enter_context(socket.socket(socket.AF_UNIX))
        plain.settimeout(2 * SILENCE_S)
        plain.connect(entrance)
        connection = stack.enter_context(closing(http.client.HTTPConnection("localhost")))
        connection.sock = tls.wrap_socket(plain, server_hostname="localhost")
        return connection

    def send(connection, takes_s=0):
        connection.request("POST", f"/?takes_s={takes_s}", b"{}", {"Idempotency-Key": "same-site"})
        return connection

    def status_of(connection):
        with suppress(ConnectionError), connection.getresponse() as response:
            return response.status
        return "closed"

    with lan("balancer", "site") as machines, ExitStack() as stack:
        balancer, site = machines.values()
        balancer.add("10.9.0.1/24")
        site.add("10.9.0.2/24")
        stack.callback(stack.enter_context(site.popen(sys.executable, "-c", SLOW_SITE, chain, key)).kill)
        wait_for(lambda: ":8000" in site.run("ss", "-ltn"))
        stack.enter_context(run_recipe(chain, key, bind=entrance, sites=["10.9.0.2:8000"] * 2, within=balancer.within))
        wait_for(lambda: status_of(send(connect())) == 200)
        waiting, kept = send(connect(), 3600), connect()
        assert status_of(send(kept, SILENCE_S)) == 200
        site.cable("down")
        send(kept)
        for connection in (waiting, kept):
            connection.sock.settimeout(SILENCE_S)
            assert status_of(connection) in (502, "closed")
