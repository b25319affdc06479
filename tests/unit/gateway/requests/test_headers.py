"""Application and priority of a request, from its headers or a small JSON body."""

import json

import pytest

from agent.foundation.errors import UsageError
from agent.gateway.requests.headers import PARSED_BYTES_MAX, limited_deadline, priority_of, read_requester, timeout_of
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.tenants import Tenants
from agent.logic.serving.token_authentication import LOCAL


def body(priority: object, padding: int = 0) -> bytes:
    parameters = {"priority": priority, "padding": "x" * padding}
    return json.dumps({"parameters": parameters, "inputs": []}).encode()


def test_without_a_word_a_request_is_as_usual() -> None:
    assert priority_of({}, None, b'{"inputs": []}') is Priority.NORMAL
    assert priority_of({}, "0", b"raw tensor") is Priority.NORMAL


def test_the_header_goes_before_the_parameter() -> None:
    assert priority_of({"Atoll-Priority": "low"}, None, body(1)) is Priority.LOW
    assert priority_of({"Atoll-Priority": "0"}, None, body(1)) is Priority.NORMAL
    with pytest.raises(UsageError, match="priority 'soon' is unknown"):
        priority_of({"Atoll-Priority": "soon"}, None, body(1))


def test_the_parameter_is_read_in_small_json_and_before_binary_tensors() -> None:
    assert priority_of({}, None, body(1)) is Priority.HIGH
    head = body(3)
    assert priority_of({}, str(len(head)), head + bytes(100_000)) is Priority.LOW
    assert priority_of({}, "2", b"{}" + body(1)) is Priority.NORMAL, "that is a tensor"
    with pytest.raises(UsageError, match="priority -7 is unknown"):
        priority_of({}, None, body(-7))


def test_large_json_is_not_read_here() -> None:
    assert priority_of({}, None, body(1, PARSED_BYTES_MAX)) is Priority.NORMAL


@pytest.mark.parametrize(
    "content",
    [
        b'"priority"',
        b'{"priority": 1',
        b'{"a": "priority"}',
        b'{"parameters": "priority", "priority": 1}',
        b'{"parameters": ["priority"]}',
        b'{"parameters": {"x": "priority"}}',
        b'[{"priority": 1}]',
    ],
)
def test_what_is_no_request_is_left_to_the_worker(content: bytes) -> None:
    assert priority_of({}, None, content) is Priority.NORMAL


def test_a_length_that_is_none_is_refused() -> None:
    with pytest.raises(UsageError, match="longer than the body"):
        priority_of({}, "99", b"{}")


def test_who_needs_no_token_may_say_a_name() -> None:
    tenants = Tenants(b"")
    named = {"Atoll-Application": "line-2"}
    assert read_requester(tenants, LOCAL, {"Atoll-Tenant": "by-token"}) == (LOCAL, "", LOCAL)
    assert read_requester(tenants, LOCAL, named) == ("line-2", "", "~line-2")
    assert read_requester(tenants, "by-token", named) == ("by-token",) * 3
    for wrong in ("", "site paris", "x" * 65, 'a"b'):
        with pytest.raises(UsageError, match="Atoll-Application is not a name"):
            read_requester(tenants, LOCAL, {"Atoll-Application": wrong})


def test_a_timeout_ends_a_request_before_its_deadline_and_never_after() -> None:
    body = b'{"parameters": {"timeout": 2000000}}'
    assert limited_deadline(60.0, 10.0, timeout_of(None, body)) == 12.0
    assert limited_deadline(11.0, 10.0, timeout_of(None, body)) == 11.0
    for wrong in (b'{"parameters": {"timeout": "soon"}}', b'{"timeout": 1}', b"{}", b'{"timeout"'):
        assert limited_deadline(60.0, 10.0, timeout_of(None, wrong)) == 60.0
