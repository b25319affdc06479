"""Retained MQTT messages that say whether a site and its sources are alive.

They have topics of their own, so subscribers of events get nothing new. They do not pass the outbox, because only the
latest one matters. What has ended on purpose is removed, so that it does not look dead for ever.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson
from paho.mqtt.client import MQTTMessage

from agent.drivers.system.clock import wall_s
from agent.features.streams.drivers.mqtt_client import MqttSession
from agent.foundation.errors import Refused

DEFAULT_TOPIC: Final = "atoll-status/{site}"
LEFT_OVER_MAX: Final = 1024
"""Four times the runs that a site can have."""


class SourceStatus(NamedTuple):
    """What receivers learn about one stream on one source."""

    sink: str
    label: tuple[str, ...]
    content: dict[str, Any]


Statuses = Mapping[tuple[str, str], SourceStatus]
"""By stream and source."""
STOPPED: Final = SourceStatus("", (), {"alive": False, "counting": False, "state": "stopped", "problems": []})


class StatusTopics:
    """What one connection has published."""

    def __init__(self, topic: str, site: str) -> None:
        self.topic = topic.replace("{site}", site)
        self._site = site
        self.will = self.topic, orjson.dumps({"site": site, "alive": False})
        self._alive = orjson.dumps({"site": site, "alive": True, "at": round(wall_s(), 3)})
        self._is_announced = False
        self.received = 0
        self._sent: dict[tuple[str, str], SourceStatus] = {}
        self._left_over: set[tuple[str, str]] = set()
        """The runs whose status the broker has retained from earlier connections."""
        self.has_seen_will = False

    def take(self, message: MQTTMessage) -> None:
        """Notice what earlier connections have left: statuses, and a will, which comes only after their timeout."""
        self.received += 1
        self.has_seen_will |= message.payload == self.will[1]
        if message.topic == self.topic:
            self._is_announced &= message.payload not in (self.will[1], b"")
        elif not message.payload:  # a sink that shared the broker may have removed it
            self._sent = {run: status for run, status in self._sent.items() if self._topic_of(run) != message.topic}
        if message.retain and len(self._left_over) < LEFT_OVER_MAX:
            with suppress(ValueError, LookupError, TypeError):
                told = orjson.loads(message.payload)
                (stream, source) = message.topic.split("/")[-2:]
                if (told["site"], told["stream"]) == (self._site, stream):
                    self._left_over.add((stream, source))

    def changes(self, statuses: Statuses, sink: str) -> Statuses:
        """Return what the broker has yet to get. Runs of other sinks are left alone, as those may share the broker."""
        ended = self._left_over - statuses.keys()
        self._left_over = set()
        wanted = dict.fromkeys([*self._sent, *ended], STOPPED)
        wanted |= {key: status for key, status in statuses.items() if status.sink == sink}
        return {key: status for key, status in wanted.items() if self._sent.get(key) != status}

    def publish(self, session: MqttSession, changes: Statuses) -> None:
        """Publish these, and that the site is alive unless the broker knows it."""
        messages = [] if self._is_announced else [(self.topic, self._alive)]
        self._is_announced = True
        for (stream, source), status in changes.items():
            about = {"site": self._site, "stream": stream, "source": source, "at": round(wall_s(), 3)}
            messages.append((topic := self._topic_of((stream, source)), orjson.dumps(about | status.content)))
            if status is STOPPED:
                messages.append((topic, b""))
        session.publish(messages, retain=True)
        self._sent = {key: status for key, status in (self._sent | dict(changes)).items() if status is not STOPPED}

    def remove(self, session: MqttSession) -> None:
        """Delete all that the broker retains for the site."""
        session.publish([(topic, b"") for topic in (*map(self._topic_of, self._sent), self.topic)], retain=True)
        while self._left_over:  # the broker sends each once, and more may arrive meanwhile
            runs = self._left_over
            self._left_over = set()
            session.publish([(self._topic_of(run), b"") for run in runs], retain=True)

    def subscribe(self, session: MqttSession) -> None:
        """Have ``take`` get the site's topics, if the broker allows that."""
        with suppress(Refused):
            session.subscribe(self.topic)
            session.subscribe(f"{self.topic}/+/+")

    def _topic_of(self, run: tuple[str, str]) -> str:
        return "/".join((self.topic, *run))
