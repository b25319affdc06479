from paho.mqtt.client import MQTTMessage

from agent.streams.windows import Windows
from agent.workers.streams.sources.sensors import NESTING_MAX, _reading


def nested(levels):
    message = MQTTMessage(topic=b"a")
    message.payload = b"[" * levels + b"]" * levels
    return _reading(message)


def test_a_message_that_is_too_deep_for_a_window_is_no_reading():
    assert Windows(1, 1).add(nested(NESTING_MAX).values)
    assert nested(300) is None
