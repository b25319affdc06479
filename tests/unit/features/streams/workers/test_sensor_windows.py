"""What each kind of model gets of readings with gaps and words in them."""

import json

import pytest

from agent.features.streams.logic.window_requests import window_request
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sensor_windows import SensorWindows
from agent.features.streams.workers.sources.source import Reading
from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames
from agent.logic.serving.python_function_signature import read_signature
from agent.wire.documents.stream import Stream


def python(annotation):
    def answer(value: annotation) -> str: ...

    return read_signature(answer, "m", "1").signature


def onnx(datatype="FP32"):
    return Signature("m", "1", (TensorSpec("x", DATATYPES[datatype], (-1, 2)),), ())


def trained(*columns):
    return Signature("m", "1", (), (), notes=((NOTE, ModelNames(columns, code="0" * 64).written()),))


class Run:
    def __init__(self, signature, source_fields=(), **keys):
        part = SourceSection(fields=dict.fromkeys(source_fields, "value"), stale_after_s=2)
        self.sensors = SensorWindows(Stream("stream", "s", "p", "m", **keys), part.spec("p"))
        self.signature, self.now = signature, 0

    def sent(self, *readings, device="a"):
        """Take a reading each second; return the model's inputs."""
        inputs = []
        for values in readings:
            self.now += 1
            try:
                rows = self.sensors.add(self.signature, Reading(values, "t", 0, 0, self.now, device), self.now)
            except UsageError:
                continue
            if rows:
                request = window_request(self.signature, rows, self.sensors.gaps.fields)
                content = request.parts[0][0 if request.content_type else 4 :]
                inputs.append(json.loads(content) if content else json.loads(request.header)["inputs"][0]["data"])
        return inputs

    def problems(self):
        return " ".join(problem.private for problem in self.sensors.problems(self.now))


@pytest.mark.parametrize("gap", [{"value": None}, {"value": "nan"}, {"value": "error"}, {"battery": 80}])
@pytest.mark.parametrize("fields", [(), ("value",)])
def test_a_gap_in_the_only_field_costs_one_reading(gap, fields):
    run = Run(python(list[float]), window=2, fields=fields)
    assert (run.sent({"value": 4}, gap), run.problems()) == ([], "")
    assert run.sent({"value": "0.7"}) == [[4, 0.7]]


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [(float, 1), (bool, True), (list[float], [1]), (list[str], ["ON"]), (list, [{"relay[0]": "ON"}])],
)
def test_a_chosen_field_reaches_python_code_as_its_annotation_says(annotation, expected):
    assert repr(Run(python(annotation), fields=("relay[0]",)).sent({"relay": ["ON"], "x": 1})) == repr([expected])


def test_python_code_that_allows_none_gets_the_gaps():
    assert Run(python(list[float | None]), ["bar"], window=2).sent({"bar": 4}, {"bar": "NaN"}) == [[4, None]]


@pytest.mark.parametrize("model", [onnx(), python(list[list[float]])])
def test_a_gap_takes_the_last_value_until_that_is_stale_and_is_then_reported(model):
    run = Run(model, fields=("bar", "on"))
    assert run.sent({"bar": 4, "on": "ON"}, *[{"bar": None, "on": False}] * 5) == [[[4, 1]], [[4, 0]], [[4, 0]]]
    assert run.sent({"bar": 5, "on": 1}, device="healthy")
    assert "a: field 'bar' is null" in run.problems()
    assert (run.sent({"bar": 5, "on": 1}), run.problems()) == ([[[5, 1]]], "")


@pytest.mark.parametrize("second", [{"a": 1}, {"a": 1, "b": 2.5}, {"a": 1, "b": "2,5"}])
def test_a_stale_joined_field_or_a_number_that_does_not_fit_is_not_replaced(second):
    assert Run(onnx("INT32"), "ab", fields=("a", "b")).sent({"a": 1, "b": 2}, second) == [[[1, 2]]]


@pytest.mark.parametrize(("may_be_missing", "second"), [(True, None), (False, 40)])
def test_a_trained_model_gets_a_gap_if_it_takes_one_as_trees_do(may_be_missing, second):
    columns = Column("power", "number", may_be_missing=may_be_missing), Column("on", "class", classes=("false", "true"))
    run = Run(trained(*columns), fields=("ENERGY.Power", "On"))
    found = run.sent({"ENERGY": {"Power": "40"}, "On": "ON"}, {"On": "OFF"})
    assert found == [{"power": 40, "on": 1}, {"power": second, "on": 0}]


def test_a_joined_topic_that_falls_silent_is_reported_although_the_model_takes_gaps():
    run = Run(trained(*(Column(name, "number", may_be_missing=True) for name in ("bar", "rpm"))), ["bar", "rpm"])
    assert run.sent({"bar": 1, "rpm": 2}, {"bar": 3})[1] == {"bar": 3, "rpm": None}
    assert run.problems() == "a no longer sends rpm"


def test_a_column_that_no_device_sends_is_no_gap():
    run = Run(trained(*(Column(name, "number", may_be_missing=True) for name in ("bar", "rpm"))))
    assert run.sent(*[{"bar": 1, "rmp": 2}] * 3) == []
    assert "no field 'rpm'" in run.problems()


def test_code_that_fails_on_a_whole_reading_with_a_gap_does_not_get_it_again():
    run = Run(python(list), window=3)
    run.sent({"bar": 1}, {"bar": 2}, {"bar": None})
    run.sensors.windows.drop_gaps("a")
    assert run.sent({"bar": 3}) == [[{"bar": 1}, {"bar": 2}, {"bar": 3}]]


TREES = trained(*(Column(name, "number", may_be_missing=True) for name in ("bar", "rpm")))


def test_a_sensor_that_sends_only_null_is_reported_although_the_model_takes_gaps():
    run, broken = Run(TREES), {"bar": None, "rpm": 2}
    assert (len(run.sent({"bar": 1, "rpm": 2}, broken, broken)), run.problems()) == (3, "")
    assert (run.sent(broken), run.problems()) == ([broken], "a no longer sends bar")
    run.sent(*[broken] * 3, device="b")
    assert ("b sends no bar" in run.problems(), run.sensors.failing_devices(run.now)) == (True, {"a"})


def test_trees_get_no_row_without_values_and_none_that_the_subscription_has_cut():
    run = Run(TREES, ["bar", "rpm"])
    assert len(run.sent({"bar": 1, "rpm": 2}, {"bar": None, "rpm": None})) == 1
    with pytest.raises(UsageError, match="'bar'"):
        run.sensors.add(TREES, Reading({"rpm": 2}, "b", 0, 0, is_early=True), 0)


def test_an_omitted_parameter_gets_its_default_and_is_reported_only_if_the_source_maps_it():
    def answer(bar: float, error_code: int = 0) -> str: ...

    model = read_signature(answer, "m", "1").signature
    plain, misspelt = Run(model), Run(model, ["bar", "error_code"])
    for at, values in enumerate([{"bar": 1, "error_code": 7}, *[{"bar": 4}] * 5]):
        assert plain.sensors.add(model, Reading(values, "a", 0, 0, at), 0) == [values]
        misspelt.sensors.add(model, Reading({"bar": 4}, "a", 0, 0, at), 0)
    assert (plain.problems(), "a sends no error_code" in misspelt.problems()) == ("", True)


@pytest.mark.parametrize("others", [{}, {"rpm": 2}])
def test_code_that_takes_whole_readings_gets_the_null_of_a_chosen_field(others):
    readings = [{"bar": 4, **others}, {"bar": None, **others}]
    assert Run(python(list), fields=("bar", *others)).sent(*readings) == [[reading] for reading in readings]
    *short, lasting = Run(python(list), fields=("bar", *others), window=2).sent(readings[0], *readings[1:] * 3)
    assert ("None" in str(short), lasting) == (False, readings)


def test_a_reading_that_has_waited_minutes_for_the_model_is_reported_for_a_while():
    sensors = Run(TREES).sensors
    sensors.add(TREES, Reading({"bar": 1, "rpm": 2}, "a", 0, 0), 120)
    assert [[problem.code for problem in sensors.problems(now)] for now in (121, 200)] == [["stream-rate"], []]
