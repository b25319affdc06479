"""MQTT messages, one a line, up to the request for a model. The first byte chooses the model and the fields."""

from agent.features.streams.logic.sensor_gaps import GapFiller
from agent.features.streams.logic.sensor_rows import RowMapper
from agent.features.streams.logic.window_requests import window_request
from agent.features.streams.logic.windows import Windows
from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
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
    (model("x", "FP32", (FREE, 2)), ("a", "b"), b'{"r": [{"a": [1], "b": "ON", "c": nan, "t": "2026-01-01T10:00"}]}'),
)
MAPPING = {"fields": {"a": "avg(a)", "b": {"path": "b", "scale": 2}}, "time": "t", "rows": "r", "time_zone": "CET"}


def seeds():
    return [bytes([number]) + line + b"\n" + line for number, (_, _, line) in enumerate(STREAMS)]


def run(data, _folder):
    signature, fields, _ = STREAMS[sum(data[:1]) % len(STREAMS)]
    mapping = MAPPING if fields == ("a", "b") else {}
    mapper, gaps, windows = RowMapper("s", "sensor", mapping), GapFiller(fields, mapping), Windows(2, 1)
    for second, payload in enumerate(data[1:].split(b"\n", 4)):
        try:
            outcome = mapper.take("sensor", payload, second, 2e9)
        except ValueError:
            continue
        for row in outcome.rows:
            if rows := windows.add(gaps.row(signature, row.values, row.device, second)):
                window_request(signature, rows, fields)
