"""One blocking connection to an MQTT broker, for the sources and sinks of streams.

A session never reconnects and keeps no messages: its owner opens a new one, and knows what to subscribe to or send
again. MQTT 5 is tried first, because a broker that speaks 3.1.1 also acknowledges messages that its rules forbid.

Sources: OASIS MQTT 5.0, sections 3.2 (CONNACK), 4.6 (ordering) and 4.9 (flow control); MQTT 3.1.1, section 3.3.5.
"""

import secrets
import socket
import ssl
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from paho.mqtt import MQTTException
from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.reasoncodes import ReasonCode

from agent.drivers.network.gateway_certificate import as_files, read_pem
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import ConfigError, Refused, Unreachable

TIMEOUT_S: Final = 10.0
"""For connecting, and for each answer."""
KEEPALIVE_S: Final = 30
"""The shortest that AWS IoT takes. The owner must poll more often."""
IN_FLIGHT_MAX: Final = 20
"""Unacknowledged messages, unless the broker asks for fewer; mosquitto's default."""
_BAD_LOGIN: Final = (134, 135)
_NAME: Final = "the broker"


@dataclass(frozen=True, slots=True)
class Broker:
    """Where a broker is, and how to log in."""

    url: str = field(repr=False)
    user: str = ""
    password: str = field(default="", repr=False)
    ca_file: Path | None = None
    certificate_file: Path | None = None
    key_file: Path | None = None
    client_id: str = ""
    """Empty: a random one."""
    will: tuple[str, bytes] | None = None
    """Topic and payload that the broker publishes and retains when the connection ends, unless ``close`` cancels it."""


def tls_context(ca_file: Path | None, certificate_file: Path | None, key_file: Path | None) -> ssl.SSLContext:
    """Return a client's TLS settings; without ``ca_file`` it trusts the authorities of this machine."""
    files = str(ca_file)
    try:
        authorities = None if ca_file is None else read_pem(ca_file).decode("ascii", "ignore") or " "
        context = ssl.create_default_context(cadata=authorities)  # an empty text would mean those of the machine
        if certificate_file:
            files = f"{certificate_file} or its key"
            with as_files(read_pem(certificate_file), read_pem(key_file or certificate_file)) as (chain, key):
                context.load_cert_chain(chain, key, password="")  # None would ask at the terminal
    except (OSError, ValueError) as error:
        mend = "it must be in PEM, without a passphrase, and readable for the agent's user"
        raise ConfigError(
            f"{files} cannot be used", why=getattr(error, "strerror", "") or str(error), mend=mend
        ) from None
    return context


def unreachable(name: str, error: Exception) -> Unreachable:
    """Explain why the connection to the server called ``name`` has failed."""
    match error:
        case ssl.SSLCertVerificationError():
            what = f"the certificate of {name} is not trusted: {error.verify_message}"
            mend = "name the server as its certificate does, and give its authority as ca_file"
        case ssl.SSLError():
            what, mend = f"no TLS with {name}: {error.reason}", "check that it uses TLS at this port"
        case socket.gaierror() | UnicodeError():
            what, mend = f"the name of {name} does not resolve", "check the url, and this machine's name servers"
        case TimeoutError():
            what, mend = f"{name} does not answer within {TIMEOUT_S:.0f} s", "check the url, and firewalls on the way"
        case ConnectionRefusedError():
            what, mend = f"{name} accepts no connection", "check that it runs, and at this port"
        case OSError():
            what, mend = f"no connection to {name}: {error.strerror or error}", "check the network, and its log"
        case _:
            what, mend = f"{name} answers in another protocol", "check the scheme and the port in the url"
    return Unreachable(what, mend=mend)


def _dial(host: str, port: int) -> socket.socket:
    return socket.create_connection((host, port), TIMEOUT_S)


class _Client(Client):
    dial: Callable[[str, int], socket.socket]
    tls: ssl.SSLContext | None = None

    def _create_socket_connection(self) -> socket.socket:
        # paho has no public way to pass a socket. It would use the environment's proxy, and leak a failed TLS socket.
        connection = self.dial(self.host, self.port)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls.wrap_socket(connection, server_hostname=self.host) if self.tls else connection


class _Closed(Unreachable):
    """The broker has ended the connection, as old ones do when they are addressed in MQTT 5."""


class MqttSession:
    """A connection that is logged in. After an ``AtollError`` from any method, close it."""

    def __init__(
        self,
        broker: Broker,
        on_message: Callable[[MQTTMessage], None] | None = None,
        dial: Callable[[str, int], socket.socket] = _dial,
    ) -> None:
        """Connect. ``on_message`` is called within ``poll`` and ``subscribe``; ``dial`` makes the TCP connection."""
        self._broker, self._on_message, self._dial = broker, on_message, dial
        self._answers: list[ReasonCode] = []
        self._in_flight_max = IN_FLIGHT_MAX
        try:
            self._connect(MQTTProtocolVersion.MQTTv5)
        except _Closed:
            self._connect(MQTTProtocolVersion.MQTTv311)

    def _connect(self, version: MQTTProtocolVersion) -> None:
        broker, url = self._broker, urlsplit(self._broker.url)
        name = broker.client_id or f"atoll{secrets.token_hex(8)}"
        client = self._client = _Client(CallbackAPIVersion.VERSION2, name, protocol=version, reconnect_on_failure=False)
        client.dial = self._dial
        client.on_connect = self._connected
        client.on_publish = lambda _client, _data, _id, code, _properties: self._answers.append(code)
        client.on_subscribe = lambda _client, _data, _id, codes, _properties: self._answers.extend(codes)
        if on_message := self._on_message:
            client.on_message = lambda _client, _data, message: on_message(message)
        if broker.will:
            client.will_set(*broker.will, qos=1, retain=True)
        if broker.user:
            client.username_pw_set(broker.user, broker.password or None)
        if is_tls := url.scheme == "mqtts":
            client.tls = tls_context(broker.ca_file, broker.certificate_file, broker.key_file)
        try:
            client.connect(url.hostname or "", url.port or (8883 if is_tls else 1883), KEEPALIVE_S)
        except (OSError, UnicodeError) as error:
            raise unreachable(_NAME, error) from None
        try:
            code = self._refusal(1)
        except Unreachable:
            self.close()
            raise
        if code is not None:
            self.close()
            if code.value in _BAD_LOGIN:
                mend = "check user and password_file, and whether it needs a certain client_id"
                raise Refused(f"{_NAME} refuses the user or password", mend=mend)
            raise _Closed(f"{_NAME} refuses the connection: {code}", mend="look at its log")

    def _connected(self, _client: Client, _data: Any, _flags: Any, code: ReasonCode, properties: Any) -> None:
        self._in_flight_max = min(getattr(properties, "ReceiveMaximum", IN_FLIGHT_MAX), IN_FLIGHT_MAX)
        self._answers.append(code)

    def subscribe(self, topic: str) -> None:
        """Subscribe with QoS 1."""
        self._client.subscribe(topic, qos=1)
        if (code := self._refusal(1)) is not None:
            raise Refused(f"{_NAME} refuses the subscription: {code}", mend="let this user read the topic")

    def publish(self, messages: Sequence[tuple[str, bytes]], *, retain: bool = False) -> None:
        """Send topics with their payloads in order, with QoS 1; return when the broker has accepted all."""
        for start in range(0, len(messages), self._in_flight_max):
            window = messages[start : start + self._in_flight_max]
            for topic, payload in window:
                self._client.publish(topic, payload, qos=1, retain=retain)
            if (code := self._refusal(len(window))) is not None:
                raise Refused(f"{_NAME} refuses a message: {code}", mend="let this user write to the topic")

    def poll(self, timeout_s: float) -> None:
        """Handle what arrives within this time, and keep the connection alive."""
        try:
            failure = self._client.loop(timeout_s)
        except (OSError, MQTTException, LookupError, ValueError, struct.error) as error:  # paho's parser raises these
            raise unreachable(_NAME, error) from None
        if failure:
            mend = "check that it runs, and whether this port needs mqtts:// or a client certificate"
            mend += "; no other client may use the same client_id" if self._broker.client_id else ""
            raise _Closed(f"the connection to {_NAME} has ended", mend=mend)

    def _refusal(self, count: int) -> ReasonCode | None:
        """Wait for so many answers; return the first that is a failure."""
        ends_at = monotonic_s() + TIMEOUT_S
        while (before := len(self._answers)) < count:
            try:
                self.poll(1.0)
            except _Closed:
                if not any(one.is_failure for one in self._answers):
                    raise
                break
            if len(self._answers) > before:
                ends_at = monotonic_s() + TIMEOUT_S
            elif monotonic_s() > ends_at:
                raise unreachable(_NAME, TimeoutError())
        answers, self._answers = self._answers, []
        return next((one for one in answers if one.is_failure), None)

    def close(self, *, cancels_will: bool = False) -> None:
        """Disconnect."""
        if cancels_will or not self._broker.will:  # a proper goodbye would cancel it
            with suppress(OSError):
                self._client.disconnect()
        self._client._reset_sockets()  # noqa: SLF001 - paho leaves its socket pair to the garbage collector
