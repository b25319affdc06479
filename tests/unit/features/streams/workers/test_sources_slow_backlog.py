"""Where a connection takes the broker's backlog to end, in simulated time."""

import asyncio
from types import SimpleNamespace

from agent.features.streams.drivers.mqtt_client import Broker
from agent.features.streams.workers.sources import subscription

STORED = 100
ROUND_TRIP_S = 0.02


class SlowBroker:
    """A session at AWS IoT, which sends 10 stored messages a second, and answers pings in between."""

    is_resumed = True

    def __init__(self):
        self.now, self.sent, self.on_message = 0.0, 0, None

    def connect(self, _broker, on_message):
        self.on_message = on_message
        return self

    def poll(self, timeout_s):
        self.now += timeout_s
        while self.sent < min(STORED, int(self.now * 10)):
            self.sent += 1
            self.on_message(SimpleNamespace(qos=1, payload=b"1"))

    def ping(self):
        self.poll(ROUND_TRIP_S)

    def acknowledge(self, _message): ...

    def subscribe(self, _topic): ...

    def close(self): ...


class Listener:
    def __init__(self):
        self.count, self.backlog = 0, asyncio.get_running_loop().create_future()

    async def connected(self, _broker, topics, **_):
        return topics

    async def received(self, arrivals):
        self.count += len(arrivals)

    async def caught_up(self, _topics):
        self.backlog.set_result(self.count)


async def test_a_backlog_that_the_broker_sends_slowly_is_read_to_its_end(monkeypatch):
    broker, listener = SlowBroker(), Listener()
    monkeypatch.setattr(subscription, "MqttSession", broker.connect)
    monkeypatch.setattr(subscription, "monotonic_s", lambda: broker.now)
    connection = subscription.Subscription(Broker("mqtt://broker"), ["pumps/+"], listener, may_be_clean=False)
    try:
        assert await listener.backlog == STORED
    finally:
        connection.stop()
        await connection.ended
