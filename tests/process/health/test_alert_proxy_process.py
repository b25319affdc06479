"""Alerts pass tinyproxy if the operator says so, and only then."""

import asyncio
import socket
import subprocess
from dataclasses import asdict, replace

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from aiosmtpd.controller import Controller
from daemon_cluster import wait_for

from agent.drivers.network.http_proxy import Proxy
from agent.features.alerts.daemon.delivery import send
from agent.features.alerts.settings import AlertsSection, ReceiverSection
from agent.features.alerts.workers.alert_delivery import DeliveryRequest, deliver
from tests.unit.features.alerts.workers.test_alert_delivery import MESSAGE, Mailbox, certificate

pytestmark = pytest.mark.process

HOST = "0x7f000001"
"""127.0.0.1 for the resolver, but a name like any other for ``Proxy.is_for``."""


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


@pytest.fixture
def proxy(tmp_path):
    port, log = free_port(), tmp_path / "log"
    (tmp_path / "conf").write_text(f'Port {port}\nListen 127.0.0.1\nBasicAuth site word\nLogFile "{log}"\n')
    with subprocess.Popen(["tinyproxy", "-d", "-c", tmp_path / "conf"]) as process:
        try:
            wait_for(lambda: log.exists() and "Accepting connections" in log.read_text())
            yield Proxy("127.0.0.1", port, "site", "word")
        finally:
            process.kill()


def tunnels(folder):
    return (folder / "log").read_text().count("): CONNECT ")


def is_idle(port):
    return all(link.status == "LISTEN" for link in psutil.Process().net_connections() if link.laddr.port == port)


async def receive(request):
    assert await request.json() == MESSAGE
    assert "Proxy-Authorization" not in request.headers
    return web.Response()


async def test_a_webhook_uses_the_proxy_only_if_told_to_and_not_exempt(proxy, tmp_path, monkeypatch):
    monkeypatch.setenv("http_proxy", str(proxy))
    async with RawTestServer(receive) as server:

        async def sent(through, **settings):
            return await send(
                AlertsSection(webhook=f"http://{HOST}:{server.port}/", **settings), "webhook", MESSAGE, (), through
            )

        assert (await sent(proxy))["is_delivered"]
        assert (await sent(replace(proxy, no_proxy=(HOST,)), use_proxy=True))["is_delivered"]
        assert tunnels(tmp_path) == 0
        assert (await sent(proxy, use_proxy=True))["is_delivered"]
        assert tunnels(tmp_path) == 1
        refused = await sent(replace(proxy, password="mistyped"), use_proxy=True)
        assert "refuses the user or password" in refused["problem"]
        assert "mistyped" not in str(refused)


async def test_the_certificate_of_a_webhook_is_checked_through_the_proxy(proxy, tmp_path, monkeypatch):
    monkeypatch.setattr(Proxy, "is_for", lambda *_: True)
    server = RawTestServer(receive)
    await server.start_server(ssl=certificate(tmp_path))
    order = DeliveryRequest(
        "webhook", asdict(ReceiverSection(url=str(server.make_url("/")))), MESSAGE, proxy=asdict(proxy)
    )
    async with server:
        assert "is not trusted" in (await asyncio.to_thread(deliver, order)).problem
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))
        assert (await asyncio.to_thread(deliver, order)).is_delivered
        await asyncio.to_thread(wait_for, lambda: is_idle(server.port))
    assert tunnels(tmp_path) == 2
    assert "the proxy responds with 500 for the webhook" in (await asyncio.to_thread(deliver, order)).problem


@pytest.mark.parametrize(("security", "option"), [("tls", "ssl_context"), ("starttls", "tls_context")])
def test_mail_passes_the_proxy(proxy, tmp_path, monkeypatch, security, option):
    monkeypatch.setattr(Proxy, "is_for", lambda *_: True)
    box = Mailbox()
    server = Controller(box, "127.0.0.1", free_port(), **{option: certificate(tmp_path)})
    settings = {
        "mail_server": f"127.0.0.1:{server.port}",
        "mail_security": security,
        "mail_user": "",
        "mail_from": "atoll@example.com",
        "mail_to": ["ops@example.com"],
    }
    order = DeliveryRequest("mail", settings, MESSAGE, proxy=asdict(proxy))
    server.start()
    try:
        assert "is not trusted" in deliver(order).problem
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))
        assert deliver(order).is_delivered
        wait_for(lambda: is_idle(server.port))  # stopping the server would leak its connections
    finally:
        server.stop()
    assert (len(box.got), tunnels(tmp_path)) == (1, 2)
