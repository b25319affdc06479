"""What a gateway or worker does after requests have crashed an engine."""

import pytest

from agent.logic.serving.crash_quarantine import REMEMBERED_S, CrashQuarantine, take_fingerprint
from agent.logic.serving.error_responses import ApplicationPaused, EngineCrashed
from agent.wire.gateway_control_messages import CrashingApplication

KEY, OTHER_KEY = bytes(8), b"\1" * 8


def test_only_the_same_request_is_refused_and_only_for_a_while():
    quarantine = CrashQuarantine()
    quarantine.note("shop", KEY, b"poison", 0)
    with pytest.raises(EngineCrashed):
        quarantine.check("shop", KEY, lambda: b"poison", REMEMBERED_S)
    quarantine.check("shop", KEY, lambda: b"question", 1)
    quarantine.check("shop", OTHER_KEY, lambda: b"poison", 1)
    quarantine.check("shop", KEY, lambda: b"poison", REMEMBERED_S + 1)


def test_a_request_is_the_same_as_a_stream_and_in_another_order():
    fingerprint = take_fingerprint({"prompt": "a", "n": 2})
    assert fingerprint == take_fingerprint({"stream": True, "n": 2, "prompt": "a"})
    assert fingerprint != take_fingerprint({"prompt": "a", "n": 1})


def test_the_third_crash_pauses_the_application_and_each_further_one_twice_as_long():
    quarantine = CrashQuarantine()
    for fingerprint in (b"1", b"1", b"1", b"2"):
        quarantine.note("shop", KEY, fingerprint, 0)
    quarantine.check("shop", KEY, bytes, 0)
    assert not quarantine.list_crashing(0)

    for fingerprint, at, pause_s in ((b"3", 0, 300), (b"4", 300, 600)):
        quarantine.note("shop", KEY, fingerprint, at)
        quarantine.note("shop", KEY, fingerprint + b" of the same batch", at)
        with pytest.raises(ApplicationPaused) as refused:
            quarantine.check("shop", KEY, bytes, at)
        assert refused.value.headers == {"Retry-After": str(pause_s)}
        quarantine.check("bank", KEY, bytes, at)
        quarantine.check("shop", OTHER_KEY, bytes, at)
        quarantine.check("shop", KEY, bytes, at + pause_s)
    assert quarantine.list_crashing(301) == (CrashingApplication("shop", KEY, is_paused=True),)
    assert not quarantine.list_crashing(301 + REMEMBERED_S)
