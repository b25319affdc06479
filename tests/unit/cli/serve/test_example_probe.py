"""Which request is printed for a user's function, and whether it is sent."""

import datetime as dt
import json
import shlex
from types import SimpleNamespace

import pytest

from agent.cli.serve import example_probe
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.python_function_signature import read_signature

DataFrame = type("DataFrame", (), {"__module__": "pandas.core.frame"})  # importing pandas takes a second


@pytest.mark.parametrize(
    ("annotation", "value", "is_sent"),
    [
        (str, "An atoll is a ring of coral islands.", False),
        (DataFrame, [{"a": 1, "b": 2}, {"a": 3, "b": 4}], False),
        (dt.date, "2024-12-31", True),
        (dt.datetime | None, "2024-12-31T12:00:00", True),
        (int, 1, True),
    ],
)
def test_guessed_texts_and_tables_are_only_printed(monkeypatch, tmp_path, annotation, value, is_sent):
    def answer(given: annotation): ...

    signature = signature_of_metadata(read_signature(answer, "m", "1").signature.metadata())
    sent = []
    monkeypatch.setattr(example_probe, "_wait_for_default", lambda *_: signature)
    monkeypatch.setattr(example_probe, "_send", lambda *arguments: sent.append(arguments))
    example = example_probe.find_example(SimpleNamespace(url="http://site", token="", pin=""), "m", "1", tmp_path)
    assert json.loads(shlex.split(example.command)[-1]) == {"given": value}
    assert bool(sent) == example.is_tested == is_sent
