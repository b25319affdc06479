"""Delivery to Debian's mosquitto and to an HTTP server."""

import asyncio
import hmac
import itertools
import json
import socket
import ssl
from contextlib import asynccontextmanager, closing, suppress

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from agent.drivers.network.http_proxy import Proxy
from agent.features.streams.settings.sections import SinkSection
from agent.features.streams.workers.sinks.connections import allowed_addresses, connect
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.foundation.errors import ConfigError, Refused
from agent.logic.audit.sink_batches import permitted
from agent.wire.residency_matching import Group
from tests.mosquitto import Mosquitto
from tests.unit.virtual_time import until

pytestmark = pytest.mark.process


@asynccontextmanager
async def running(folder, sinks, audit=None, proxy=None):
    delivery = Delivery(folder / "outbox", "berlin", audit)
    delivery.configure(sinks, proxy)
    task = asyncio.create_task(delivery.run())
    try:
        yield delivery
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def problems(delivery):
    return {problem["code"]: problem["evidence"] for problem in delivery.status()["problems"]}


async def test_an_event_that_is_too_large_for_the_broker_is_reported_and_holds_up_no_other(tmp_path):
    with Mosquitto(tmp_path, more=["max_packet_size 1000"]) as broker:
        got = broker.subscribe("events")
        async with running(tmp_path, {"shop": SinkSection(broker.url("events"))}) as delivery:
            await delivery.add("visitors", "shop", [{"n": 0}, {"n": 1, "answer": "x" * 2000}, {"n": 2}])
            await until(lambda: len(got.events()) == 2 and delivery.status()["dropped"], limit_s=60)
            assert "more than 1,000 bytes" in problems(delivery)["event-size"]
            assert delivery.status()["sinks"]["shop"] == {"waiting": 0, "delivered": 2, "problem": ""}
        assert [event["n"] for event in got.events()] == [0, 2]


async def test_a_broker_without_qos_1_gets_the_events(tmp_path):
    with Mosquitto(tmp_path, more=["max_qos 0"]) as broker:
        got = broker.subscribe("events")
        async with running(tmp_path, {"shop": SinkSection(broker.url("events"))}) as delivery:
            await until(lambda: (broker.folder / "log").read_text().count(" as atoll"), limit_s=60)
            await delivery.add("visitors", "shop", [{"n": number} for number in range(30)])
            await until(lambda: len(got.events()) == 30, limit_s=60)
        assert [event["n"] for event in got.events()] == [*range(30)]


@pytest.mark.parametrize("hangs_up", [False, True])
async def test_a_broker_that_limits_the_rate_gets_each_event_first_in_order(tmp_path, hangs_up):
    """Mosquitto has no such limit, so a server stands in that refuses every tenth message."""
    taken, offered = [], itertools.count(1)

    async def serve(reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError), closing(writer):
            while True:
                kind, size = await reader.readexactly(2)
                body = await reader.readexactly(size)
                if kind >> 4 == 1:
                    writer.write(b"\x20\x03\0\0\0")  # CONNACK
                elif kind >> 4 == 3:
                    packet_id, payload = body[3:5], body[6:]
                    if is_taken := next(offered) % 10:
                        taken.append(json.loads(payload)["n"])
                    elif hangs_up:
                        return
                    writer.write(b"\x40\x03" + packet_id + (b"\0" if is_taken else b"\x97"))  # PUBACK

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        part = SinkSection(f"mqtt://127.0.0.1:{server.sockets[0].getsockname()[1]}/e", status_topic="")
        async with running(tmp_path, {"shop": part}) as delivery:
            await delivery.add("visitors", "shop", [{"n": number} for number in range(25)])
            await until(lambda: delivery.status()["sinks"]["shop"]["delivered"] == 25, limit_s=60)
    assert taken == [*range(25)]


async def test_a_distant_broker_gets_several_events_at_once(tmp_path):
    unconfirmed, at_once = [], []

    async def serve(reader, writer):
        def confirm():
            at_once.append(len(unconfirmed))
            writer.write(b"".join(b"\x40\x02" + packet_id for packet_id in unconfirmed))  # PUBACK
            unconfirmed.clear()

        with suppress(asyncio.IncompleteReadError, ConnectionError), closing(writer):
            while True:
                kind, size = await reader.readexactly(2)
                body = await reader.readexactly(size)
                if kind >> 4 == 1:
                    writer.write(b"\x20\x03\0\0\0")  # CONNACK
                elif kind >> 4 == 3:
                    if not unconfirmed:
                        asyncio.get_running_loop().call_later(0.3, confirm)
                    unconfirmed.append(body[3:5])

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        part = SinkSection(f"mqtt://127.0.0.1:{server.sockets[0].getsockname()[1]}/e", status_topic="")
        async with running(tmp_path, {"shop": part}) as delivery:
            await delivery.add("visitors", "shop", [{"n": number} for number in range(41)])
            await until(lambda: delivery.status()["sinks"]["shop"]["delivered"] == 41, limit_s=60)
    assert (at_once[0], 1 < max(at_once) <= 20) == (1, True)


async def test_a_wrong_password_and_an_outage_are_reported_and_lose_nothing(tmp_path):
    (file := tmp_path / "password").write_text("wrong\n")
    with Mosquitto(tmp_path, users={"shop": "p@ss#w0rd^!"}) as broker:
        got = broker.subscribe("atoll/#")
        part = SinkSection(broker.url("atoll/{site}/{stream}/{event}"), user="shop", password_file=file)
        async with running(tmp_path, {"shop": part}) as delivery:
            await delivery.add("visitors", "shop", [{"event": "left", "n": number} for number in range(150)])
            await until(lambda: "refuses the user or password" in str(problems(delivery)))
            file.write_text("p@ss#w0rd^!\r\n", encoding="utf-16")
            await until(lambda: delivery.status()["sinks"]["shop"] == {"waiting": 0, "delivered": 150, "problem": ""})
            broker.stop()
            await delivery.add("visitors", "shop", [{"event": "left", "n": 150}])
            await until(lambda: "accepts no connection" in str(problems(delivery)))
            broker.start()
            await until(lambda: not problems(delivery) and 150 in [event["n"] for event in got.events()])
        assert list({event["id"]: event["n"] for event in got.events()}.values()) == list(range(151))
        assert got.messages()[0][0] == "atoll/berlin/visitors/left"


async def test_a_public_webhook_gets_a_signed_batch_after_one_audit_entry_until_it_takes_it(tmp_path):
    (key := tmp_path / "key").write_text("secret\n")
    entries, posts, statuses = [], [], [307, 500, 204]

    async def audit(decision):
        entries.append(permitted(decision, [Group("EU", ("DE",))]))

    async def receive(request):
        posts.append((request.path_qs, len(entries), request.headers["Atoll-Signature"], await request.read()))
        return web.Response(status=statuses.pop(0), headers={"Location": "/other"})

    async with RawTestServer(receive) as server:
        url = str(server.make_url("/in?token=a"))
        async with running(tmp_path, {}, audit) as delivery:
            await delivery.add("visitors", "cloud", [{"n": 0}, {"n": 1}], ["EU"])
            delivery.configure({"cloud": SinkSection(url, public=True, jurisdiction="US")}, None)
            await until(lambda: "must stay in EU, and the sink is in US" in str(problems(delivery)))
            assert posts == entries == []
            delivery.configure({"cloud": SinkSection(url, secret_file=key, public=True, jurisdiction="DE")}, None)
            await until(lambda: delivery.status()["sinks"]["cloud"]["delivered"])
    body = posts[0][-1]
    assert posts == [("/in?token=a", 1, f"sha256={hmac.new(b'secret', body, 'sha256').hexdigest()}", body)] * 3
    first, last = (event["id"] for event in json.loads(body)["events"])
    assert (entries[0].subject, entries[0].allowed_by) == (f"events {first} to {last} (2) for 127.0.0.1", "EU")


@pytest.mark.parametrize("scheme", ["https", "mqtts"])
async def test_only_a_public_sink_is_reached_through_the_proxy(tmp_path, monkeypatch, scheme):
    monkeypatch.setattr(Proxy, "is_for", lambda *_: True)  # it leaves out loopback
    asked = set()

    async def refuse(reader, writer):
        asked.add((await reader.read(999)).split(b"\r")[0])
        writer.write(b"HTTP/1.1 407 No\r\n\r\n")
        writer.close()

    with Mosquitto(tmp_path, tls=True) as broker:
        async with await asyncio.start_server(refuse, "127.0.0.1") as server:
            proxy, url = Proxy(*server.sockets[0].getsockname()), f"{scheme}://127.0.0.1:{broker.port}/a"
            sinks = {"far": SinkSection(url, public=True, jurisdiction="DE"), "near": SinkSection(url)}
            async with running(tmp_path, sinks, proxy=proxy) as delivery:
                await until(lambda: len(problems(delivery)) == 2)
    assert asked == {b"CONNECT 127.0.0.1:%d HTTP/1.1" % broker.port}
    assert "it wants a password" in problems(delivery)["sink-far"]
    assert "is not trusted" in problems(delivery)["sink-near"]


async def test_events_pass_tinyproxy_with_tls_to_a_broker_and_a_webhook(tmp_path, monkeypatch):
    monkeypatch.setattr(Proxy, "is_for", lambda *_: True)
    posts = []

    async def receive(request):
        posts.append((request.headers["Authorization"], (await request.json())["events"][0]["n"]))
        return web.Response(text="a long reply " * 1000)

    with Mosquitto(tmp_path, tls=True) as broker, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        proxy, got, log = Proxy(*reserved.getsockname(), "site", "word"), broker.subscribe("#"), tmp_path / "log"
        (tmp_path / "conf").write_text(f'Port {proxy.port}\nListen 127.0.0.1\nBasicAuth site word\nLogFile "{log}"\n')
        tls, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), RawTestServer(receive)
        tls.load_cert_chain(broker.ca_file, broker.key_file)
        await server.start_server(ssl=tls)
        public = {"ca_file": broker.ca_file, "public": True, "jurisdiction": "DE"}
        sinks = {
            "a": SinkSection(broker.url("a"), **public),
            "b": SinkSection(str(server.make_url("/")), user="u", **public),
        }
        process = await asyncio.create_subprocess_exec("tinyproxy", "-d", "-c", tmp_path / "conf")
        try:
            async with running(tmp_path, {}, lambda _: asyncio.sleep(0)) as delivery:
                for name in sinks:
                    await delivery.add("visitors", name, [{"n": number} for number in range(101)])
                delivery.configure(sinks, proxy)
                await until(lambda: all(sink["delivered"] == 101 for sink in delivery.status()["sinks"].values()))
        finally:
            process.kill()
            await process.wait()
            await server.close()
        assert [event["n"] for event in got.wait(101)] == list(range(101))
    assert posts == [("Basic dTo=", 0), ("Basic dTo=", 100)]
    assert all(f"CONNECT {sink.url.split('/')[2]}" in log.read_text() for sink in sinks.values())


def test_a_public_address_needs_consent():
    assert allowed_addresses(["192.0.2.1", "127.0.0.1"], is_public=False) == ["127.0.0.1"]
    assert allowed_addresses(["192.0.2.1"], is_public=True) == ["192.0.2.1"]
    with pytest.raises(Refused, match="public = true"):
        allowed_addresses(["192.0.2.1"], is_public=False)


@pytest.mark.parametrize(
    "url", ["mqtt://%s", "mqtt://%s/TOKEN/#", "mqtt://%s/{TOKEN}", "http://a:TOKEN@%s", "ftp://%s"]
)
async def test_a_wrong_address_in_a_file_is_refused_without_repeating_it(tmp_path, url):
    async with RawTestServer(None) as server:
        (tmp_path / "url").write_text(url % f"127.0.0.1:{server.port}")
        with pytest.raises(ConfigError, match="the address must") as raised:
            connect(SinkSection(url_file=tmp_path / "url"), None)
    assert "TOKEN" not in str(raised.value)


async def test_each_way_of_losing_events_is_counted_and_reported(tmp_path):
    (folder := tmp_path / "outbox").touch()
    delivery = Delivery(folder, "berlin", None)
    await delivery.add("visitors", "", [{"n": 1}, {"text": "x" * 70_000}])
    assert (set(problems(delivery)), delivery.status()["dropped"]) == ({"outbox-disk", "event-size"}, 2)
    folder.unlink()
    folder.mkdir()
    (folder / "outbox.db").write_text("no database" * 999)
    async with running(tmp_path, {}) as delivery:
        delivery.limit(1 << 20)
        for _ in range(30):
            await delivery.add("visitors", "shop", [{"text": "x" * 50_000}])
        assert set(problems(delivery)) == {"outbox-damaged", "outbox-full"}
        assert 10 <= delivery.status()["dropped"] < 20
