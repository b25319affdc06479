"""The gateway's GOAWAY is put only where HTTP/2 allows a frame."""

import pytest

from agent.gateway.grpc.goaway import GOAWAY, GoawayInserter


def frame(kind: int, flags: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags, 0, 0, 0, 1)) + payload


UNITS = [
    frame(4, 0, bytes(6)),
    frame(4, 1, b""),
    frame(1, 0, b"head") + frame(9, 0, b"") + frame(9, 4, b"ers"),
    frame(0, 0, GOAWAY + bytes(260)),
    frame(1, 5, b"trailers"),
]
"""What may not be interrupted."""
SENT = b"".join(UNITS)


@pytest.mark.parametrize("size", [1, 2, 9, 10, 1000])
def test_it_follows_the_unit_that_is_being_sent(size: int) -> None:
    ends = [len(b"".join(UNITS[: count + 1])) for count in range(len(UNITS))]
    for wanted_at in range(len(SENT) + 1):
        inserter, passed = GoawayInserter(), b""
        for part, is_wanted in ((SENT[:wanted_at], False), (SENT[wanted_at:], True)):
            inserter.is_wanted = is_wanted
            pieces = [part[at : at + size] for at in range(0, len(part), size)]
            passed += b"".join(map(inserter.pass_on, [b"", *pieces]))
        end = next(offset for offset in ends if offset >= wanted_at)
        assert passed == SENT[:end] + GOAWAY + SENT[end:]


def test_none_follows_that_of_the_library() -> None:
    inserter = GoawayInserter()
    inserter.pass_on(UNITS[0] + frame(7, 0, bytes(8)))
    inserter.is_wanted = True
    assert inserter.pass_on(UNITS[3]) == UNITS[3]
