"""Blocking connections to sinks: an MQTT broker, or a webhook that is signed like those of alerts.

Unless a sink is ``public``, only addresses of this machine and of private networks are dialled, whatever its name
resolves to, and never through the proxy. Files are read for each connection, so a corrected password needs no reload.
"""

import base64
import hashlib
import hmac
import logging
import math
import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

import orjson

from agent.drivers.network.http_proxy import Proxy
from agent.drivers.network.private_addresses import is_near
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.drivers.mqtt_client import (
    TIMEOUT_S,
    Broker,
    MqttSession,
    TooLargeForBroker,
    tls_context,
    unreachable,
)
from agent.features.streams.settings.sections import SinkSection
from agent.features.streams.settings.sink_addresses import PLACEHOLDER, sink_url, topic_of
from agent.features.streams.workers.sinks.mqtt_status import DEFAULT_TOPIC, LEFT_OVER_MAX, Statuses, StatusTopics
from agent.foundation.errors import AtollError, Busy, ConfigError, Refused
from agent.foundation.text_file_encoding import decode_text, first_line

SECRET_BYTES_MAX: Final = 8192
"""More than servers accept in a header."""
REPLY_BYTES_MAX: Final = 4096
"""Replies are read only to keep the connection; a longer one ends it."""
RETRY_AFTER_S_MAX: Final = 600.0
"""A mistaken ``Retry-After`` must not hold events back for days."""
STATUS_RETRY_S: Final = 600.0
"""How often a broker that has refused the status is asked again, which takes a new connection."""

_log = logging.getLogger("atoll.sinks")


class MqttSink:
    """Publishes each event as one message."""

    def __init__(self, url: str, part: SinkSection, proxy: Proxy | None, site: str, former_name: str = "") -> None:
        self.host, self._topic = urlsplit(url).hostname or "", topic_of(url)
        self._part, self._proxy, self._is_reached = part, proxy, False
        self.sent = 0
        """How many events of the latest batch need not be sent again, counted from the first."""
        self.too_large: list[TooLargeForBroker] = []
        """One for each of them that was left out."""
        self.status: StatusTopics | None = None
        self.status_problem, self.renew_at = "", math.inf
        password, client_id = first_line(_secret(part.password_file)), part.client_id.replace("{site}", site)
        broker = Broker(url, part.user, password, part.ca_file, part.certificate_file, part.key_file, client_id)
        topic = DEFAULT_TOPIC if part.status_topic is None and not part.public else part.status_topic
        if not topic:
            self._session = MqttSession(broker, dial=self._dial)
            return
        try:
            if former_name:
                self._remove_former(broker, StatusTopics(topic, former_name))
            self._connect_with_status(broker, StatusTopics(topic, site))
        except AtollError as error:
            if not self._is_reached:
                raise
            # Some brokers hang up on a will, a retained message or a forbidden topic. Events must get through anyway.
            self._session = MqttSession(broker, dial=self._dial)
            self._suspend_status(error)

    def _dial(self, host: str, port: int) -> socket.socket:
        connection = _dial(self._part, self._proxy, host, port)
        self._is_reached = True
        return connection

    def _connect_with_status(self, broker: Broker, status: StatusTopics) -> None:
        self._session = MqttSession(replace(broker, will=status.will), status.take, self._dial)
        try:
            status.publish(self._session, {})
            status.subscribe(self._session)
        except AtollError:
            self.close()
            raise
        self.status = status

    def _remove_former(self, broker: Broker, status: StatusTopics) -> None:
        # The broker's rules may no longer allow that topic.
        with closing(MqttSession(broker, status.take, self._dial)) as session, suppress(AtollError):
            status.subscribe(session)
            if status.has_seen_will:  # otherwise another site has taken the name
                status.remove(session)

    def withdraw(self) -> None:
        """Remove the site's status from the broker, and disconnect without the will."""
        if self.status:
            with suppress(Refused):
                self.status.remove(self._session)
        self._session.close(cancels_will=True)

    def _suspend_status(self, error: AtollError) -> None:
        self.status, self.status_problem, self.renew_at = None, error.what, monotonic_s() + STATUS_RETRY_S
        _log.info("a broker takes no status, so allow or change its sink's status_topic: %s", error.what)

    def send_status(self, changes: Statuses) -> None:
        """Return when the broker has these statuses, or has refused them."""
        try:
            if self.status:
                self.status.publish(self._session, changes)
        except Refused as error:
            self._suspend_status(error)

    def send(self, bodies: Sequence[bytes]) -> None:
        """Return when the broker has all events that it can take; without any, keep the connection alive."""
        self.sent = 0
        self.too_large = []
        for _ in range(LEFT_OVER_MAX):  # a poll reads one message, and unread ones would hold up the answer to a ping
            before = self.status.received if self.status else 0
            self._session.poll(0)
            if not self.status or self.status.received == before:
                break
        messages = [(self._topic_for(body), body) for body in bodies]
        while self.sent < len(messages):
            try:
                self._session.publish(messages[self.sent :], in_flight_max=self._part.in_flight_max)
            except TooLargeForBroker as error:  # it must not hold up all later ones
                self.too_large.append(error)
                self.sent += 1
            finally:
                self.sent += self._session.accepted

    def _topic_for(self, body: bytes) -> str:
        event = orjson.loads(body)
        return PLACEHOLDER.sub(lambda found: quote(str(event.get(found[1], "-")), safe=""), self._topic)

    def close(self) -> None:
        """Disconnect."""
        self._session.close()


class WebhookSink:
    """Posts each batch as ``{"events": [...]}``, and follows no redirect."""

    def __init__(self, url: str, part: SinkSection, proxy: Proxy | None) -> None:
        found = urlsplit(url)
        is_tls = found.scheme == "https"
        self.host, self._part, self._proxy = found.hostname or "", part, proxy
        self._target = (found.path or "/") + (f"?{found.query}" if found.query else "")
        self._tls = tls_context(part.ca_file, part.certificate_file, part.key_file) if is_tls else None
        self._key = _secret(part.secret_file).strip().encode()
        self._headers = {"Host": found.netloc, "Content-Type": "application/json", "User-Agent": "atoll"}
        if part.user:
            login = f"{part.user}:{first_line(_secret(part.password_file))}"
            self._headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        self._http = HTTPConnection(self.host, found.port or (443 if is_tls else 80))
        self._connect()

    def _connect(self) -> None:
        try:
            plain = _dial(self._part, self._proxy, self.host, self._http.port)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._http.sock = self._tls.wrap_socket(plain, server_hostname=self.host) if self._tls else plain
        except (OSError, UnicodeError) as error:
            raise unreachable("the webhook", error) from None

    def send(self, bodies: Sequence[bytes]) -> None:
        """Return when the server has answered with success; without events, give up the idle connection."""
        if not bodies:
            self.close()
            return
        if self._http.sock is None:
            self._connect()
        body = b'{"events":[%b]}' % b",".join(bodies)
        if self._key:
            self._headers["Atoll-Signature"] = f"sha256={hmac.new(self._key, body, hashlib.sha256).hexdigest()}"
        try:
            self._http.request("POST", self._target, body, self._headers)
            with self._http.getresponse() as response:
                response.read(REPLY_BYTES_MAX)  # never shown: an error page may repeat the address
                if not response.isclosed():
                    self.close()
        except (OSError, HTTPException) as error:
            raise unreachable("the webhook", error) from None
        if not HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
            wait = response.headers.get("Retry-After", "")
            mends = {3: "redirects are not followed: give the final address", 4: "check url, secret_file and login"}
            raise Busy(
                f"the webhook responds with status {response.status}",
                mend=mends.get(response.status // 100, "look at its log"),
                retry_after_s=min(float(wait), RETRY_AFTER_S_MAX) if wait.isdecimal() else 0.0,
            )

    def close(self) -> None:
        """Disconnect."""
        self._http.close()


def connect(part: SinkSection, proxy: Proxy | None, site: str = "", former_name: str = "") -> MqttSink | WebhookSink:
    """Connect to a sink. This and ``send`` raise an ``AtollError`` that says what is wrong, without any secret."""
    url = part.url or _secret(part.url_file).strip()
    if problem := sink_url(url):
        raise ConfigError(f"the address {problem}", mend=f"correct {part.url_file or 'its url'}")
    is_mqtt = urlsplit(url).scheme.startswith("mqtt")
    return MqttSink(url, part, proxy, site, former_name) if is_mqtt else WebhookSink(url, part, proxy)


def allowed_addresses(addresses: Sequence[str], *, is_public: bool) -> list[str]:
    """Return those of a sink's IP addresses that may be dialled, or raise ``Refused`` if there are none."""
    if allowed := [address for address in addresses if is_public or is_near(address)]:
        return allowed
    raise Refused(
        "its address is neither of this machine nor a private one",
        mend="if events may leave this site for it, set public = true and its jurisdiction",
    )


def _dial(part: SinkSection, proxy: Proxy | None, host: str, port: int) -> socket.socket:
    if part.public and proxy is not None and proxy.is_for(host):
        connection = proxy.connect(host, port, TIMEOUT_S)
        connection.settimeout(TIMEOUT_S)
        return connection
    found = [str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    *others, last = allowed_addresses(found, is_public=part.public)
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, port), TIMEOUT_S)
    return socket.create_connection((last, port), TIMEOUT_S)


def _secret(path: Path | None) -> str:
    if path is None:
        return ""
    try:
        with path.open("rb") as file:
            text = decode_text(file.read(SECRET_BYTES_MAX), path, ConfigError)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", mend="let the agent's user read it") from None
    if not text.strip():
        raise ConfigError(f"{path} is empty", mend="write the secret into it")
    return text
