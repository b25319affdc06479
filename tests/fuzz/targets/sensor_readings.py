"""MQTT messages, one a line, up to the request for a model. The first byte chooses the model and the fields."""

from paho.mqtt.client import MQTTMessage

from agent.foundation.errors import UsageError
from agent.serving.datatypes import DATATYPES
from agent.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.streams.model_requests import only_fields, window_request
from agent.streams.windows import Windows
from agent.workers.streams.sources.sensors import _reading
from tests.fuzz.mutations import mutate_text

REFUSALS = (UsageError,)
mutate = mutate_text


def model(names, datatype, shape, **more):
    specs = tuple(TensorSpec(name, DATATYPES[datatype], shape) for name in names)
    return Signature("m", "1", specs, specs, **more)


STREAMS = (
    (model("x", "FP32", (FREE, 2, 2)), ("a", "b.c"), b'{"a": 1.5, "b": {"c": 2}}'),
    (model("ab", "INT32", (FREE, FREE)), (), b'{"a": [1, 2], "b": 3}'),
    (model("x", "FP64", (FREE,), platform=PYTHON), (), b"[[21.5, 1], [2, 3]]"),
    (model("x", "BYTES", (1,), platform=PYTHON, notes=(("inputs", '{"x": "json"}'),)), (), b'{"a": "on"}'),
)


def seeds():
    return [bytes([number]) + line + b"\n" + line for number, (_, _, line) in enumerate(STREAMS)]


def run(data, _folder):
    signature, fields, _ = STREAMS[sum(data[:1]) % len(STREAMS)]
    windows, message = Windows(2, 1), MQTTMessage(topic=b"sensor")
    for message.payload in data[1:].split(b"\n", 4):
        if (reading := _reading(message)) and (rows := windows.add(only_fields(reading.values, fields))):
            window_request(signature, rows, fields)
