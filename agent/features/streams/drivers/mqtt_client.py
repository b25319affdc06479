"""One blocking connection to an MQTT broker, for the sources and sinks of streams.

A session never reconnects and keeps no messages: its owner opens a new one, and knows what to subscribe to or send
again. MQTT 5 is tried first, because a broker that speaks 3.1.1 also acknowledges messages that its rules forbid.

Sources: OASIS MQTT 5.0, sections 3.2 (CONNACK), 4.1 (session state), 4.6 (ordering) and 4.9 (flow control);
MQTT 3.1.1, section 3.3.5.
"""

import math
import secrets
import socket
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from paho.mqtt import MQTTException
from paho.mqtt.client import Client, ConnectFlags, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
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
SAFE_PER_S: Final = 80
"""Below the 100 messages a second that AWS IoT takes on a connection."""
RECEIVED_MAX: Final = 1000
"""Messages that a broker may send to a persistent session before it gets an acknowledgement."""
SESSION_S: Final = 7 * 86_400
"""How long a broker keeps a persistent session without a connection. MQTT 3.1.1 leaves that to the broker."""
QUOTA_PAUSE_S: Final = 0.1
"""Before a message is sent again that has exceeded the broker's rate."""
_PUBLISH_BYTES: Final = 10
"""The most that a packet has beside its topic and payload."""
_BAD_LOGIN: Final = (134, 135)
_QUOTA_EXCEEDED: Final = 151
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
    is_persistent: bool = False
    """The broker keeps the subscriptions and their messages between connections, until ``acknowledge``."""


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
            what, mend = f"{name} does not respond within {TIMEOUT_S:.0f} s", "check the url, and firewalls on the way"
        case ConnectionRefusedError():
            what, mend = f"{name} accepts no connection", "check that it runs, and at this port"
        case OSError():
            what, mend = f"no connection to {name}: {error.strerror or error}", "check the network, and its log"
        case _:
            what, mend = f"{name} responds in another protocol", "check the scheme and the port in the url"
    return Unreachable(what, mend=mend)


def _dial(host: str, port: int) -> socket.socket:
    return socket.create_connection((host, port), TIMEOUT_S)


def _persistence() -> dict[str, Any]:
    """Return the arguments with which MQTT 5 resumes a session, or begins one that outlasts the connection."""
    properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
    properties.SessionExpiryInterval = SESSION_S
    properties.ReceiveMaximum = RECEIVED_MAX
    return {"clean_start": False, "properties": properties}


class _Client(Client):
    dial: Callable[[str, int], socket.socket]
    tls: ssl.SSLContext | None = None
    on_ping_answered: Callable[[], None] | None = None

    def ping(self) -> None:
        self._send_pingreq()  # paho offers pings only for its own keepalive

    def _handle_pingresp(self) -> MQTTErrorCode:
        if on_answered := self.on_ping_answered:
            self.on_ping_answered = None
            on_answered()
        return super()._handle_pingresp()

    def _create_socket_connection(self) -> socket.socket:
        # paho has no public way to pass a socket. It would use the environment's proxy, and leak a failed TLS socket.
        connection = self.dial(self.host, self.port)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls.wrap_socket(connection, server_hostname=self.host) if self.tls else connection


class TooLargeForBroker(Refused):
    """The broker will never take this message."""


class Closed(Unreachable):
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
        self._packet_bytes_max = math.inf
        self._qos = 1
        self._round_trip_s = math.inf
        """The shortest that a ``publish`` has seen."""
        self._is_rate_limited = False
        self._is_logged_in = False
        self.is_resumed = False
        """The broker has kept a session of this client id."""
        self.accepted = 0
        """How many messages of the latest ``publish`` the broker has taken, counted from the first."""
        try:
            self._connect(MQTTProtocolVersion.MQTTv5)
        except Closed:
            self._connect(MQTTProtocolVersion.MQTTv311)

    def _connect(self, version: MQTTProtocolVersion) -> None:
        broker, url = self._broker, urlsplit(self._broker.url)
        name = broker.client_id or f"atoll{secrets.token_hex(8)}"
        is_v5 = version == MQTTProtocolVersion.MQTTv5
        client = self._client = _Client(
            CallbackAPIVersion.VERSION2,
            name,
            clean_session=None if is_v5 else not broker.is_persistent,
            protocol=version,
            reconnect_on_failure=False,
            manual_ack=broker.is_persistent,
        )
        client.dial = self._dial
        client.on_connect = self._connected
        client.on_unsubscribe = lambda *_: self._answers.append(ReasonCode(PacketTypes.UNSUBACK))
        client.on_publish = lambda _client, _data, _id, code, _properties: self._answers.append(code)
        client.on_subscribe = lambda _client, _data, _id, codes, _properties: self._answers.extend(codes)
        client.max_inflight_messages_set(0)  # ``publish`` sets the limit
        if on_message := self._on_message:
            client.on_message = lambda _client, _data, message: on_message(message)
        if broker.will:
            client.will_set(*broker.will, qos=1, retain=True)
        if broker.user:
            client.username_pw_set(broker.user, broker.password or None)
        if is_tls := url.scheme == "mqtts":
            client.tls = tls_context(broker.ca_file, broker.certificate_file, broker.key_file)
        options = _persistence() if is_v5 and broker.is_persistent else {}
        try:
            client.connect(url.hostname or "", url.port or (8883 if is_tls else 1883), KEEPALIVE_S, **options)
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
            raise Closed(f"{_NAME} refuses the connection: {code}", mend="look at its log")
        self._is_logged_in = True

    def _connected(self, _client: Client, _data: Any, flags: ConnectFlags, code: ReasonCode, properties: Any) -> None:
        self._in_flight_max = getattr(properties, "ReceiveMaximum", IN_FLIGHT_MAX)
        self._packet_bytes_max = getattr(properties, "MaximumPacketSize", math.inf)
        self._qos = min(getattr(properties, "MaximumQoS", 1), 1)
        self.is_resumed = flags.session_present
        self._answers.append(code)

    def subscribe(self, topic: str) -> None:
        """Subscribe with QoS 1."""
        self._client.subscribe(topic, qos=1)
        if (code := self._refusal(1)) is not None:
            raise Refused(f"{_NAME} refuses the subscription: {code}", mend="let this user read the topic")

    def unsubscribe(self, topic: str) -> None:
        """End a subscription, if the session has it."""
        self._client.unsubscribe(topic)
        self._refusal(1)

    def acknowledge(self, message: MQTTMessage) -> None:
        """Let the broker of a persistent session forget a message. Call it in the order of arrival."""
        self._client.ack(message.mid, message.qos)

    def ping(self) -> None:
        """Return when the broker has read all that was sent to it."""
        self._client.on_ping_answered = lambda: self._answers.append(ReasonCode(PacketTypes.PUBACK))
        self._client.ping()
        self._refusal(1)

    def publish(
        self, messages: Sequence[tuple[str, bytes]], *, retain: bool = False, in_flight_max: int | None = IN_FLIGHT_MAX
    ) -> None:
        """Send topics with their payloads, with QoS 1 if the broker has it; return when it has accepted all.

        A broker may refuse one message and take the next, so only ``in_flight_max = 1`` ensures their order. With
        None, several are on their way only where the distance keeps them below ``SAFE_PER_S``.

        Raises:
            TooLargeForBroker: about the first message that is not ``accepted``. The session may be used further.
        """
        self.accepted = 0
        ends_at = monotonic_s() + TIMEOUT_S
        while window := messages[self.accepted : self.accepted + self._choose_window(in_flight_max)]:
            before = self.accepted
            sent_at = monotonic_s()
            code = self._publish_window(window, retain=retain)
            self._round_trip_s = min(self._round_trip_s, monotonic_s() - sent_at)
            if self.accepted > before:
                ends_at = monotonic_s() + TIMEOUT_S
            if code is None:
                continue
            if code.value != _QUOTA_EXCEEDED:
                raise Refused(f"{_NAME} refuses a message: {code}", mend="let this user write to the topic")
            self._is_rate_limited = True
            if monotonic_s() > ends_at:
                raise Refused(f"{_NAME} refuses a message: {code}", mend="raise this user's quota at the broker")
            time.sleep(QUOTA_PAUSE_S)

    def _choose_window(self, wanted: int | None) -> int:
        if wanted is not None:
            return min(wanted, self._in_flight_max)
        if self._is_rate_limited or self._round_trip_s == math.inf:
            return 1
        return max(1, min(int(self._round_trip_s * SAFE_PER_S), IN_FLIGHT_MAX, self._in_flight_max))

    def _publish_window(self, window: Sequence[tuple[str, bytes]], *, retain: bool) -> ReasonCode | None:
        """Send the messages before the first that is too large; return the first refusal."""
        sent = 0
        for topic, payload in window:
            if len(topic.encode()) + len(payload) + _PUBLISH_BYTES > self._packet_bytes_max:
                break
            self._client.publish(topic, payload, qos=self._qos, retain=retain)
            sent += 1
        if not sent:
            what = f"{_NAME} takes no message of more than {self._packet_bytes_max:,} bytes"
            raise TooLargeForBroker(what, mend="raise its limit for the size of packets")
        codes = self._wait_for_answers(sent)
        if not self._qos:  # paho has answered these itself
            self.ping()
        refused = next((place for place, code in enumerate(codes) if code.is_failure), None)
        self.accepted += sent if refused is None else refused
        return None if refused is None else codes[refused]

    def poll(self, timeout_s: float) -> None:
        """Handle what arrives within this time, and keep the connection alive."""
        try:
            failure = self._client.loop(timeout_s)
        except (OSError, MQTTException, LookupError, ValueError, struct.error) as error:  # paho's parser raises these
            raise unreachable(_NAME, error) from None
        if failure:
            mend = "check that it runs, and whether this port needs mqtts:// or a client certificate"
            if self._is_logged_in:
                mend = "check that it runs, and whether its log names a limit or a rule that a message has broken"
            mend += "; no other client may use the same client_id" if self._broker.client_id else ""
            raise Closed(f"the connection to {_NAME} has ended", mend=mend)

    def _refusal(self, count: int) -> ReasonCode | None:
        """Wait for so many answers; return the first that is a failure."""
        return next((code for code in self._wait_for_answers(count) if code.is_failure), None)

    def _wait_for_answers(self, count: int) -> list[ReasonCode]:
        """Return so many answers; fewer if the broker has hung up after a refusal."""
        ends_at = monotonic_s() + TIMEOUT_S
        while (before := len(self._answers)) < count:
            try:
                self.poll(1.0)
            except Closed:
                if not any(code.is_failure for code in self._answers):
                    raise
                break
            if len(self._answers) > before:
                ends_at = monotonic_s() + TIMEOUT_S
            elif monotonic_s() > ends_at:
                raise unreachable(_NAME, TimeoutError())
        answers, self._answers = self._answers, []
        return answers

    def close(self, *, cancels_will: bool = False) -> None:
        """Disconnect."""
        if cancels_will or not self._broker.will:  # a proper goodbye would cancel it
            with suppress(OSError):
                self._client.disconnect()
        self._client._reset_sockets()  # noqa: SLF001 - paho leaves its socket pair to the garbage collector
