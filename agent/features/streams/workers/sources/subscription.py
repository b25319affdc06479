"""One connection to a broker, in a thread of its own. It acknowledges messages once its listener has stored them."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from paho.mqtt.client import MQTTMessage

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.drivers.mqtt_client import RECEIVED_MAX, Broker, Closed, MqttSession
from agent.features.streams.logic.backlog_pace import BacklogPace
from agent.foundation.errors import Refused

BACKLOG_S_MIN: Final = 1.0
"""A broker may need a moment before it begins with the messages that have waited."""
BACKLOG_S_MAX: Final = 300.0
"""A busy topic on a slow link may never show that no more of them wait."""
BATCH_BYTES_MAX: Final = 4 << 20
"""Messages that are stored in one step."""
_POLL_S: Final = 0.25
T = TypeVar("T")


class Arrival(NamedTuple):
    """A message, and when it came."""

    message: MQTTMessage
    at: float
    unix_s: float


class Listener(Protocol):
    """Its methods run in the event loop, and the connection waits for each."""

    async def connected(self, broker: Broker, topics: Sequence[str], *, is_resumed: bool) -> Sequence[str]:
        """Return the topics that the session may be subscribed to from before."""

    async def received(self, arrivals: Sequence[Arrival]) -> None:
        """Return when the broker may forget these messages."""

    async def caught_up(self, topics: Sequence[str]) -> None:
        """Note that exactly these topics are subscribed to, and that further messages are new."""


class _Stopped(Exception):
    pass


class Subscription:
    """Connects at once. ``ended`` gets the ``AtollError`` that ends the connection."""

    def __init__(self, broker: Broker, topics: Sequence[str], listener: Listener, *, may_be_clean: bool) -> None:
        """``may_be_clean``: a broker that refuses a persistent session is asked for a clean one."""
        self._broker, self._topics, self._listener, self._may_be_clean = broker, topics, listener, may_be_clean
        self._arrivals: list[Arrival] = []
        self._pace = BacklogPace(monotonic_s())
        self._must_stop = threading.Event()
        self._loop = asyncio.get_running_loop()
        thread = ThreadPoolExecutor(1)  # of its own, because it runs for months and the loop has only a few
        self.ended = self._loop.run_in_executor(thread, self._run)
        self.ended.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # nobody may be waiting
        thread.shutdown(wait=False)

    def stop(self) -> None:
        """Have the connection end. The listener is not called again."""
        self._must_stop.set()

    def _run(self) -> None:
        with contextlib.suppress(_Stopped), contextlib.closing(self._connect()) as session:
            self._pace = BacklogPace(monotonic_s())  # the time to connect gives a broker no larger share
            listener, topics = self._listener, self._topics
            known = self._in_loop(lambda: listener.connected(self._broker, topics, is_resumed=session.is_resumed))
            is_unchanged = {*known} == {*topics}
            if not is_unchanged:
                self._subscribe(session, known)
            if session.is_resumed:
                self._read_backlog(session)
            if is_unchanged:  # only now, or a retained message would make the older ones look outdated
                self._subscribe(session, known)
            self._in_loop(lambda: listener.caught_up(topics))
            while not self._must_stop.is_set():
                self._read(session)
                self._hand_over(session)

    def _connect(self) -> MqttSession:
        def note(message: MQTTMessage) -> None:
            self._arrivals.append(Arrival(message, monotonic_s(), wall_s()))
            if message.qos:
                self._pace.note(monotonic_s())

        try:
            return MqttSession(self._broker, note)
        except (Closed, Refused):
            if not (self._broker.is_persistent and self._may_be_clean):
                raise
        self._broker = replace(self._broker, is_persistent=False)
        return MqttSession(self._broker, note)

    def _subscribe(self, session: MqttSession, known: Sequence[str]) -> None:
        for topic in self._topics:
            session.subscribe(topic)
        for topic in {*known} - {*self._topics}:
            session.unsubscribe(topic)

    def _read_backlog(self, session: MqttSession) -> None:
        """Read until the broker, with all its messages acknowledged, answers a ping without sending another.

        A broker that limits its rate does so between any two messages, so these must also have stopped coming.
        """
        began_at = monotonic_s()
        while monotonic_s() - began_at < BACKLOG_S_MAX and not self._must_stop.is_set():
            self._hand_over(session)
            session.ping()
            if not self._arrivals:
                if monotonic_s() - began_at > BACKLOG_S_MIN and not self._pace.may_go_on(monotonic_s()):
                    return
                self._read(session)
        self._hand_over(session)

    def _read(self, session: MqttSession) -> None:
        """Wait a moment for a message, and also take those that have come with it."""
        session.poll(0 if self._arrivals else _POLL_S)
        size = count = 0
        while count < len(self._arrivals) < RECEIVED_MAX and size < BATCH_BYTES_MAX:
            size += sum(len(arrival.message.payload) for arrival in self._arrivals[count:])
            count = len(self._arrivals)
            with contextlib.suppress(Closed):  # the next poll raises it again, once these are stored
                session.poll(0)

    def _hand_over(self, session: MqttSession) -> None:
        arrivals, self._arrivals = self._arrivals, []
        if arrivals:
            self._in_loop(lambda: self._listener.received(arrivals))
        for arrival in arrivals:
            session.acknowledge(arrival.message)

    def _in_loop(self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        async def unless_stopped() -> T:
            if self._must_stop.is_set():
                raise _Stopped
            return await call()

        if not self._must_stop.is_set():
            result = asyncio.run_coroutine_threadsafe(unless_stopped(), self._loop)
            while not self._must_stop.is_set():
                with contextlib.suppress(TimeoutError):
                    return result.result(_POLL_S)
        raise _Stopped
