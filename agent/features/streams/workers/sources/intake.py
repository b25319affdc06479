"""Fills a source's inbox from one connection for all its streams. A broker allows one for each client id."""

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

from agent.drivers.system.clock import wall_s
from agent.drivers.system.shielding import shield
from agent.features.streams.drivers.mqtt_client import Broker
from agent.features.streams.logic.inbox import Inbox, Message
from agent.features.streams.logic.sensor_rows import BATCH_BYTES_MAX
from agent.features.streams.logic.sensor_values import DROPPED_JSON, DROPPED_OTHER, begins_as_json
from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec
from agent.features.streams.workers.sources.credentials import password_of
from agent.features.streams.workers.sources.subscription import Arrival, Subscription
from agent.foundation.errors import AtollError, Refused

STOP_S_MAX: Final = 2.0
"""How long the end of a connection is awaited. One that takes longer is still dialling."""
_FILES: Final = ("password_file", "ca_file", "certificate_file", "key_file")


class InboxPersistence(Protocol):
    """Makes an inbox and its session outlast the process."""

    async def save(self, *, is_durable: bool = False) -> None:
        """Store the changes; ``is_durable``: also against a power cut."""

    def end_session(self, login: dict[str, str]) -> None:
        """Have the broker forget a session that is no longer used."""


class Watcher(Protocol):
    """A stream's view of the connection."""

    def expect_reading(self) -> None:
        """Note that the source is subscribed."""

    def take(self, message: Message) -> None:
        """Note a message that has just been added to the inbox."""


class Intake:
    """Without a keeper, its sessions end with their connections."""

    def __init__(self, inbox: Inbox, keeper: InboxPersistence | None = None) -> None:
        self.inbox = inbox
        self.watchers: list[Watcher] = []
        self._keeper = keeper
        self._subscription: Subscription | None = None
        self._terms: object = None
        self._login: dict[str, str] = {}
        self._is_subscribed = False
        self._connecting = asyncio.Lock()

    async def listen(self, spec: SourceSpec, url: str, topics: Sequence[str], watcher: Watcher) -> None:
        """Connect, unless another stream has; raise ``SourceError`` when the connection ends.

        If this is cancelled, the connection stays, so a stream that starts again with other settings misses nothing.
        """
        async with self._connecting:
            subscription = await self._subscribe(spec, url, topics)
        if self._is_subscribed:
            watcher.expect_reading()
        try:
            await shield(subscription.ended)
        except AtollError as error:
            evidence = ": ".join(filter(None, (error.what, error.why)))
            fault = Fault("login" if isinstance(error, Refused) else "unreachable", evidence, error.mend)
            raise SourceError(fault) from None
        raise SourceError(Fault("unreachable", "its address has changed", "it connects again by itself"))

    async def save(self, *, is_durable: bool = False) -> None:
        """See ``InboxPersistence.save``."""
        if self._keeper:
            await self._keeper.save(is_durable=is_durable)

    def stop(self) -> None:
        """Begin to disconnect. The broker keeps the session."""
        self._terms, self._is_subscribed = None, False
        if self._subscription:
            self._subscription.stop()

    async def close(self) -> None:
        """Disconnect. The broker keeps the session."""
        self.stop()
        if self._subscription:
            await asyncio.wait([self._subscription.ended], timeout=STOP_S_MAX)

    async def _subscribe(self, spec: SourceSpec, url: str, topics: Sequence[str]) -> Subscription:
        session = self.inbox.session
        if self._keeper and not (spec.client_id or session.own_id):
            session.own_id = f"atoll{secrets.token_hex(8)}"
            await self.save(is_durable=True)
        login = login_of(replace(spec, client_id=spec.client_id or session.own_id), url)
        if self._subscription is None or self._subscription.ended.done() or self._terms != (login, topics):
            broker = replace(broker_of(login), is_persistent=self._keeper is not None)
            await self.close()
            self._login, self._terms = login, (login, topics)
            self._subscription = Subscription(broker, topics, self, may_be_clean=not session.is_persistent)
        return self._subscription

    async def connected(self, broker: Broker, topics: Sequence[str], *, is_resumed: bool) -> Sequence[str]:
        """See ``Listener.connected``."""
        session, login = self.inbox.session, self._login
        former = session.login or login
        has_other_id = former["client_id"] != login["client_id"]
        has_other_broker = former["url"] != login["url"] and not is_resumed  # otherwise only its name has changed
        if self._keeper and session.is_persistent and (has_other_id or has_other_broker):
            self._keeper.end_session(former)
        if has_other_broker:
            session.complete_until = 0.0
        session.connected(wall_s(), self.inbox.losses, is_resumed=is_resumed, is_same=not has_other_id)
        known = session.topics
        session.login, session.is_persistent = login, broker.is_persistent
        session.topics = sorted({*known, *topics})
        await self.save(is_durable=True)
        return known

    async def received(self, arrivals: Sequence[Arrival]) -> None:
        """See ``Listener.received``."""
        for arrival in arrivals:
            if (message := self._message_of(arrival)) is not None:
                self.inbox.add(message)
                for watcher in self.watchers:
                    watcher.take(message)
        if any(arrival.message.qos for arrival in arrivals):  # with QoS 0, nobody waits for it
            await self.save(is_durable=True)

    async def caught_up(self, topics: Sequence[str]) -> None:
        """See ``Listener.caught_up``."""
        self.inbox.session.topics = [*topics]
        self.inbox.session.caught_up(wall_s(), self.inbox.losses)
        await self.save()
        self._is_subscribed = True
        for watcher in self.watchers:
            watcher.expect_reading()

    def _message_of(self, arrival: Arrival) -> Message | None:
        """Return None for one that the inbox has had before."""
        session, sent, unix_s = self.inbox.session, arrival.message, arrival.unix_s
        try:
            topic, payload = sent.topic, bytes(sent.payload)
        except UnicodeError:
            topic, payload = "", DROPPED_OTHER
        if sent.qos and session.is_repetition(sent.mid, topic, payload, unix_s, is_marked=sent.dup):
            return None
        packet_id = sent.mid if sent.qos else 0
        earliest_at = session.take(packet_id, topic, unix_s, self.inbox.losses, is_retained=sent.retain)
        if len(payload) > BATCH_BYTES_MAX:  # no mapping could read it, but the streams must learn of lost readings
            payload = DROPPED_JSON if begins_as_json(payload) else DROPPED_OTHER
        return Message(topic, payload, arrival.at, unix_s, sent.retain, earliest_at, session.epoch)


IntakeOf = Callable[[], tuple[Intake, str]]
"""Returns a source's intake, and the name of the stream that reads it. It is called only for MQTT sources."""


def login_of(spec: SourceSpec, url: str) -> dict[str, str]:
    """Return what connects to a source's broker, without any secret."""
    parts = urlsplit(url)
    address = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    return {"url": address} | {key: getattr(spec, key) for key in ("user", "client_id", *_FILES)}


def broker_of(login: Mapping[str, str]) -> Broker:
    """Read the password of a login; raises ``SourceError``."""
    password = password_of(SourceSpec("", password_file=login["password_file"]))
    ca_file, certificate_file, key_file = (Path(login[key]) if login[key] else None for key in _FILES[1:])
    return Broker(login["url"], login["user"], password, ca_file, certificate_file, key_file, login["client_id"])
