import os
import re
import socket

import pytest

from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.foundation.errors import Malformed, UsageError
from agent.logic.training.trainer_messages import FROM_TRAINER, TO_TRAINER, InitialiseRequest, RequestFailed, Written
from agent.workers.aggregation.training_request_loop import serve_requests


def replies_to(*requests: bytes, descriptors: tuple[int, ...] = ()) -> list[object]:
    """Answers of a worker that knows only the requests ``good`` and ``full``."""

    def answer(message: object, given: list[int]) -> object:
        match message:
            case InitialiseRequest(file="good"):
                return Written(float(len(given)))
            case InitialiseRequest(file="full"):
                raise OSError(28, "No space left on device")
            case InitialiseRequest(file="broken"):
                raise AssertionError("invariant")
            case _:
                raise UsageError("no such file", mend="name another")

    ours, theirs = pair()
    mine, channel = BlockingChannel(ours), BlockingChannel(theirs)
    try:
        for request in requests:
            mine.send(request, descriptors)
        ours.shutdown(socket.SHUT_WR)
        serve_requests(channel, TO_TRAINER, FROM_TRAINER, answer)
        theirs.shutdown(socket.SHUT_WR)
        received = []
        while (frame := mine.receive()) is not None:
            received.append(FROM_TRAINER.unpack(frame[0]))
        return received
    finally:
        mine.close()
        channel.close()


class Told:
    """An error with the type and line that other sites may see."""

    def __init__(self, kind: type[Exception]) -> None:
        self.kind = kind

    def __eq__(self, other: object) -> bool:
        return re.fullmatch(rf"{self.kind.__name__} at \w+\.py:\d+", str(other)) is not None

    __hash__ = None  # type: ignore[assignment]


def test_each_request_has_one_reply_until_the_channel_closes() -> None:
    good, bad, full = (TO_TRAINER.pack(InitialiseRequest(name)) for name in ("good", "bad", "full"))
    assert replies_to(good, bad, b"\x07", full, good) == [
        Written(0.0),
        RequestFailed("no such file; name another", Told(UsageError)),
        RequestFailed("message is not a tagged pair", Told(Malformed)),
        RequestFailed("OSError: [Errno 28] No space left on device", Told(OSError)),
        Written(0.0),
    ]


def test_descriptors_are_closed_after_each_reply() -> None:
    before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - counts only
    with open(os.devnull) as file:  # noqa: PTH123 - any descriptor
        good = TO_TRAINER.pack(InitialiseRequest("good"))
        assert replies_to(good, good, descriptors=(file.fileno(),)) == [Written(1.0)] * 2
    assert len(os.listdir("/proc/self/fd")) == before  # noqa: PTH208 - counts only


def test_a_broken_invariant_ends_the_process() -> None:
    with pytest.raises(AssertionError, match="invariant"):
        replies_to(TO_TRAINER.pack(InitialiseRequest("broken")))
