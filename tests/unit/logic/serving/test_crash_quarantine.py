"""What a gateway does after requests have crashed an engine."""

import orjson
import pytest

from agent.logic.serving.crash_quarantine import REMEMBERED_S, CrashQuarantine
from agent.logic.serving.error_responses import EngineCrashed, OverLimit
from agent.logic.serving.language_interface import AFTER_REQUEST, BEFORE_REQUEST
from agent.wire.gateway_control_messages import CrashingApplication

KEY, OTHER_KEY = bytes(8), b"\1" * 8


def test_only_the_same_request_is_refused_and_only_for_a_while():
    quarantine = CrashQuarantine()
    quarantine.note("shop", KEY, b"poison", 0)
    with pytest.raises(EngineCrashed):
        quarantine.check("shop", KEY, b"poison", REMEMBERED_S)
    quarantine.check("shop", KEY, b"question", 1)
    quarantine.check("shop", OTHER_KEY, b"poison", 1)
    quarantine.check("shop", KEY, b"poison", REMEMBERED_S + 1)


def test_a_request_is_the_same_as_a_stream_and_in_another_order():
    def wrap(content):
        return BEFORE_REQUEST + orjson.dumps(orjson.dumps(content).decode()) + AFTER_REQUEST

    quarantine = CrashQuarantine()
    quarantine.note("shop", KEY, wrap({"prompt": "a", "n": 2}), 0)
    quarantine.check("shop", KEY, wrap({"prompt": "a", "n": 1}), 0)
    with pytest.raises(EngineCrashed):
        quarantine.check("shop", KEY, wrap({"stream": True, "n": 2, "prompt": "a"}), 0)


def test_the_third_crash_pauses_the_application_and_each_further_one_twice_as_long():
    quarantine = CrashQuarantine()
    for body in (b"1", b"1", b"1", b"2"):
        quarantine.note("shop", KEY, body, 0)
    quarantine.check("shop", KEY, b"question", 0)
    assert not quarantine.list_crashing(0)

    for body, at, pause_s in ((b"3", 0, 300), (b"4", 300, 600)):
        quarantine.note("shop", KEY, body, at)
        quarantine.note("shop", KEY, body + b" of the same batch", at)
        with pytest.raises(OverLimit, match="crashed the model's engine") as refused:
            quarantine.check("shop", KEY, b"question", at)
        assert refused.value.headers == {"Retry-After": str(pause_s)}
        quarantine.check("bank", KEY, b"question", at)
        quarantine.check("shop", OTHER_KEY, b"question", at)
        quarantine.check("shop", KEY, b"question", at + pause_s)
    assert quarantine.list_crashing(301) == (CrashingApplication("shop", KEY, 6, is_paused=True),)
    assert not quarantine.list_crashing(301 + REMEMBERED_S)
