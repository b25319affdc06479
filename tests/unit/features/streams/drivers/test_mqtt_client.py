"""MQTT sessions against Debian's mosquitto."""

import socket
from contextlib import closing
from dataclasses import replace

import pytest

from agent.features.streams.drivers.mqtt_client import Broker, MqttSession
from agent.features.streams.settings.sink_addresses import topic_of
from agent.foundation.errors import ConfigError, Refused, Unreachable
from tests.mosquitto import Mosquitto

pytestmark = pytest.mark.process
PASSWORD = "p@ss#w0rd^!"


def test_messages_arrive_in_order_with_tls_a_password_and_a_client_certificate(tmp_path):
    more = ["require_certificate true", "max_inflight_messages 3"]
    with Mosquitto(tmp_path, users={"shop": PASSWORD}, tls=True, more=more) as server:
        got = server.subscribe("#")
        (from_windows := tmp_path / "utf16.pem").write_text(server.ca_file.read_text(), encoding="utf-16")
        broker = Broker(server.url("a"), "shop", PASSWORD, from_windows, from_windows, server.key_file)
        with closing(MqttSession(broker)) as session:
            session.publish([("a", b"%d" % number) for number in range(50)])
        assert got.wait(50) == list(range(50))
        for change, kind, text in (
            ({"password": "wrong"}, Refused, "refuses the user or password"),
            ({"ca_file": None}, Unreachable, "is not trusted"),
            ({"ca_file": tmp_path / "missing"}, ConfigError, "missing cannot be used"),
            ({"certificate_file": None}, Unreachable, "client certificate"),
            ({"url": broker.url.replace("mqtts", "mqtt")}, Unreachable, "mqtts://"),
        ):
            with pytest.raises(kind, match=text):
                MqttSession(replace(broker, **change))


def test_a_message_that_the_brokers_rules_forbid_is_an_error(tmp_path):
    (tmp_path / "rules").write_text("topic readwrite open\n")
    with (
        Mosquitto(tmp_path, more=[f"acl_file {tmp_path}/rules"]) as server,
        closing(MqttSession(Broker(server.url("")))) as session,
    ):
        session.publish([("open", b"1")])
        with pytest.raises(Refused, match="Not authorized"):
            session.publish([("closed", b"1")])


def test_a_subscriber_gets_messages_and_notices_that_the_broker_stops(tmp_path):
    got = []
    with Mosquitto(tmp_path) as server, closing(MqttSession(Broker(server.url("")), got.append)) as session:
        session.subscribe(topic_of(server.url("pumps/#")))
        server.publish("pumps/1", "a", "b")
        while len(got) < 2:
            session.poll(1)
        assert [message.payload for message in got] == [b"a", b"b"]
        server.stop()
        with pytest.raises(Unreachable, match="has ended"):
            [session.poll(1) for _ in range(10)]
        with pytest.raises(Unreachable, match="accepts no connection"):
            MqttSession(Broker(server.url("")))


def test_a_broker_that_refuses_mqtt_5_is_addressed_in_3_1_1(tmp_path):
    with Mosquitto(tmp_path) as server, socket.create_server(("127.0.0.1", 0)) as old:
        first = [socket.create_connection(old.getsockname())]
        with old.accept()[0] as refusing:
            refusing.sendall(b"\x20\x02\x00\x01")  # CONNACK: unacceptable protocol version
            session = MqttSession(
                Broker(server.url("")), dial=lambda *to: first.pop() if first else socket.create_connection(to)
            )
        with closing(session):
            session.publish([("a", b"1")])
        assert "(p2," in (server.folder / "log").read_text()
