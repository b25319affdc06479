"""One connection to a broker for all streams of a source. A broker drops the older of two with the same client id."""

import asyncio
import contextlib
import copy
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from paho.mqtt.client import MQTTMessage

from agent.drivers.network.mqtt_client import Broker, MqttSession
from agent.foundation.errors import AtollError, Refused
from agent.streams.source_spec import Fault, SourceError, SourceSpec
from agent.streams.windows import DeviceTable
from agent.workers.streams.sources.credentials import password_of

_POLL_S: Final = 0.5


class _Connection:
    def __init__(self, broker: Broker, topics: Sequence[str]) -> None:
        self.listeners: list[tuple[Callable[[MQTTMessage], None], Callable[[], None]]] = []
        self.is_subscribed = False
        self.must_stop = threading.Event()
        self.latest: DeviceTable[MQTTMessage] = DeviceTable()
        """Of each topic. A stream that starts later gets them as retained messages, which the broker sends once."""
        self._loop = asyncio.get_running_loop()
        thread = ThreadPoolExecutor(1)  # of its own, because it runs for months and the loop has only a few
        self.ended = self._loop.run_in_executor(thread, self._listen, broker, topics)
        thread.shutdown(wait=False)

    def _listen(self, broker: Broker, topics: Sequence[str]) -> None:
        def hand_over(message: MQTTMessage) -> None:
            self._loop.call_soon_threadsafe(self._received, message)

        with contextlib.closing(MqttSession(broker, hand_over)) as session:
            for topic in topics:
                session.subscribe(topic)
            self._loop.call_soon_threadsafe(self._subscribed)
            while not self.must_stop.is_set():
                session.poll(_POLL_S)

    def _received(self, message: MQTTMessage) -> None:
        with contextlib.suppress(UnicodeError):
            self.latest.put(message.topic, message, len(message.payload))
        for on_message, _ in self.listeners:
            on_message(message)

    def _subscribed(self) -> None:
        self.is_subscribed = True
        for _, on_subscribed in self.listeners:
            on_subscribed()


_connections: dict[object, _Connection] = {}


async def subscribe(
    spec: SourceSpec,
    url: str,
    topics: Sequence[str],
    on_message: Callable[[MQTTMessage], None],
    on_subscribed: Callable[[], None],
) -> None:
    """Pass on the messages of one connection, in the event loop; raise ``SourceError`` when it ends."""
    files = (Path(file) if file else None for file in (spec.ca_file, spec.certificate_file, spec.key_file))
    ca_file, certificate_file, key_file = files
    broker = Broker(url, spec.user, password_of(spec), ca_file, certificate_file, key_file, spec.client_id)
    key = (spec.name, replace(broker, password=""), spec.password_file, *topics)
    listener = (on_message, on_subscribed)
    if (connection := _connections.get(key)) is None or connection.ended.done():
        connection = _connections[key] = _Connection(broker, topics)
    connection.listeners.append(listener)
    try:
        for message in map(copy.copy, connection.latest.values()):
            message.retain = True
            on_message(message)
        if connection.is_subscribed:
            on_subscribed()
        await asyncio.shield(connection.ended)
    except AtollError as error:
        evidence = ": ".join(filter(None, (error.what, error.why)))
        fault = Fault("login" if isinstance(error, Refused) else "unreachable", evidence, error.mend)
        raise SourceError(fault) from None
    finally:
        connection.listeners.remove(listener)
        if not connection.listeners:
            connection.must_stop.set()
            connection.ended.cancel()
            if _connections.get(key) is connection:
                del _connections[key]
