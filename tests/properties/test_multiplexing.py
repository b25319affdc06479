"""Both ends of a multiplexed connection, with random requests, cancellations, readers and cuts of the bytes."""

import random
from collections import defaultdict, deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.foundation.errors import Malformed
from agent.logic.serving import multiplexing
from agent.logic.serving.multiplexing import (
    ANSWER_CHUNK_BYTES,
    ANSWER_WINDOW_BYTES,
    REQUEST_WINDOW_BYTES,
    SHARED_WINDOW_BYTES,
    Answer,
    AnsweringEnd,
    BodyContinued,
    CallingEnd,
    Cancelled,
    Oversized,
    RequestBegun,
)
from agent.wire.multiplexed_frames import (
    CANCEL,
    CREDIT,
    DATA,
    HEADER,
    INLINE_BYTES_MAX,
    LAST,
    PIECE,
    REQUEST,
    pack_head,
    unpack_head,
)

SIZES = (0, 1, 100, 30_000, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 300_000, 2_000_000)
NOISE = random.Random(0).randbytes(2 * max(SIZES))


class World:
    """Two ends, the bytes between them, and what each has sent and got."""

    def __init__(self, seed: int = 0) -> None:
        self.chance = random.Random(seed)
        self.caller, self.receiver = CallingEnd(max(SIZES)), AnsweringEnd()
        self.up, self.down = bytearray(), bytearray()
        self.bodies, self.planned, self.cancelled = {}, {}, set()
        self.arrived, self.unconsumed, self.unsent = defaultdict(bytearray), {}, {}
        self.answers, self.unread = defaultdict(list), defaultdict(deque)

    def body(self) -> bytes:
        start = self.chance.randrange(max(SIZES))
        return NOISE[start : start + self.chance.choice(SIZES)]

    def request(self, body=None, answers=None, tenant=None) -> int:
        body = self.body() if body is None else body
        stream = self.caller.request(b"head", body, tenant or self.chance.choice("ab"))
        self.bodies[stream] = body
        self.planned[stream] = answers or [self.body() for _ in range(self.chance.randint(1, 4))]
        return stream

    def cancel(self) -> None:
        if self.bodies and self.chance.random() < 0.3:
            self.cancelled.add(stream := self.chance.choice(list(self.bodies)))
            self.caller.cancel(stream)

    def write(self) -> None:
        self.up += b"".join(self.caller.take_output())
        self.down += b"".join(self.receiver.take_output())

    def cut(self, wire: bytearray, size: int | None) -> bytes:
        size = size or self.chance.choice((1, 7, HEADER.size, 1000, 70_000, 1 << 20))
        taken = bytes(wire[:size])
        del wire[:size]
        return taken

    def deliver(self, size=None) -> None:
        for event in self.receiver.receive(self.cut(self.up, size)):
            stream = event.stream
            if isinstance(event, RequestBegun):
                assert (event.head, event.body_bytes) == (b"head", len(self.bodies[stream]))
                self.arrived[stream] += event.data
                self.unconsumed[stream], self.unsent[stream] = 0, deque(self.planned[stream])
            elif isinstance(event, BodyContinued):
                self.arrived[stream] += event.data
                self.unconsumed[stream] += len(event.data)
            elif isinstance(event, Cancelled):
                del self.unconsumed[stream], self.unsent[stream]
        assert sum(max(0, size - REQUEST_WINDOW_BYTES) for size in self.unconsumed.values()) <= SHARED_WINDOW_BYTES
        for answer in self.caller.receive(self.cut(self.down, size)):
            self.answers[answer.stream].append(answer.body)
            assert answer.is_last == (len(self.answers[answer.stream]) == len(self.planned[answer.stream]))
            if not answer.is_last:
                assert sum(len(piece.body) for piece in self.unread[answer.stream]) < ANSWER_WINDOW_BYTES
                self.unread[answer.stream].append(answer)

    def serve(self, stream: int) -> None:
        if size := self.unconsumed.get(stream):
            self.unconsumed[stream] = 0
            self.receiver.consume(stream, size)
        unsent = self.unsent.get(stream)
        is_complete = len(self.arrived[stream]) == len(self.bodies[stream])
        if unsent and is_complete and (len(unsent) == 1 or not self.receiver.is_window_full(stream)):
            assert self.arrived[stream] == self.bodies[stream]
            body = unsent.popleft()
            self.receiver.answer(stream, b"200", body, is_last=not unsent)

    def read(self, stream: int) -> None:
        if self.unread[stream]:
            self.caller.consume(self.unread[stream].popleft())

    def settle(self, unserved=(), unread=()) -> None:
        """Run until nothing moves; the receiver ignores ``unserved``, and the caller ``unread``."""
        quiet = 0
        while quiet < 3:
            for stream in self.bodies:
                if stream not in unserved:
                    self.serve(stream)
                if stream not in unread:
                    self.read(stream)
            self.write()
            quiet = 0 if self.up or self.down or self.caller.has_output or self.receiver.has_output else quiet + 1
            self.deliver(1 << 30)

    def is_answered(self, stream: int) -> bool:
        return self.answers[stream] == self.planned[stream]


@pytest.mark.parametrize("seed", range(40))
def test_every_request_gets_its_answers_in_order_within_the_windows(seed: int) -> None:
    world = World(seed)
    for _ in range(400):
        stream = world.chance.choice(list(world.bodies) or [world.request()])
        steps = (world.request, world.cancel, world.write, world.deliver, world.serve, world.read)
        (step,) = world.chance.choices(steps, (1, 1, 8, 8, 8, 3))
        step(*([stream] if step in (world.serve, world.read) else []))
    world.settle()
    for stream, planned in world.planned.items():
        answers = world.answers[stream]
        assert answers == (planned[: len(answers)] if stream in world.cancelled else planned)
    for end in (world.caller, world.receiver):
        kept = {name: value for name, value in vars(end).items() if value and name.startswith("_")}
        assert kept.keys() <= {"_reader", "_last_stream", "_body_bytes_max"}, "nothing is left of ended streams"


def test_bodies_that_the_receiver_pauses_and_a_reader_that_stops_delay_nobody_else() -> None:
    world, large = World(), NOISE[:2_000_000]
    paused = [world.request(large, tenant="a") for _ in range(40)]
    stopped = world.request(b"", [NOISE[:1000]] * 1000)
    others = [world.request(large, tenant=tenant) for tenant in "ab"] + [world.request(b"small")]
    world.settle(unserved=paused, unread=[stopped])
    assert all(map(world.is_answered, others))
    assert 0 < len(world.answers[stopped]) <= ANSWER_WINDOW_BYTES // 1000
    world.settle()
    assert all(map(world.is_answered, world.bodies))


def test_a_body_within_the_shared_window_waits_for_no_credit() -> None:
    world = World()
    stream = world.request(NOISE[:2_000_000])
    world.settle(unserved=[stream])
    assert world.arrived[stream] == world.bodies[stream]


def test_a_small_answer_waits_for_at_most_one_chunk_of_a_large_one() -> None:
    world = World()
    large, small = world.request(b"", [NOISE[:2_000_000]]), world.request(b"", [b"small"])
    world.write()
    world.deliver(1 << 30)
    world.serve(large)
    world.write()
    world.serve(small)
    world.write()
    world.deliver(ANSWER_CHUNK_BYTES + 200)
    assert world.is_answered(small)


def test_a_tenant_with_one_body_takes_turns_with_one_that_has_many() -> None:
    world = World()
    for _ in range(100):
        world.request(NOISE[:300_000], tenant="many")
    stream = world.request(NOISE[:300_000], tenant="one")
    for _ in range(4):
        world.write()
    world.deliver(1 << 30)
    assert world.arrived[stream] == world.bodies[stream]


def test_an_answer_above_the_limit_ends_only_its_stream() -> None:
    caller, receiver = CallingEnd(10), AnsweringEnd()
    first, second = caller.request(b"", b"", ""), caller.request(b"", b"", "")
    receiver.receive(b"".join(caller.take_output()))
    receiver.answer(first, b"", bytes(11), is_last=False)
    receiver.answer(second, b"", bytes(10), is_last=True)
    assert caller.receive(b"".join(receiver.take_output())) == [Oversized(first), Answer(second, b"", bytes(10), True)]
    assert receiver.receive(b"".join(caller.take_output())) == [Cancelled(first)]


def frame(kind: int, stream: int, amount: int = 0, data: bytes = b"") -> bytes:
    return HEADER.pack(kind, stream, amount, 0, len(data)) + data


@pytest.mark.parametrize(
    "frames",
    [
        frame(REQUEST, 1),
        frame(REQUEST, 3),
        frame(REQUEST, 2, 1, b"more than announced"),
        frame(REQUEST, 2, 1 << 20, bytes(INLINE_BYTES_MAX + 1)),
        frame(REQUEST, 2, 1) + frame(DATA, 2, 0, b"more than announced"),
        frame(DATA, 1, 0, bytes(REQUEST_WINDOW_BYTES + SHARED_WINDOW_BYTES + 1)),
        frame(CREDIT, 1, 1),
        frame(CANCEL, 2),
        frame(LAST, 1),
        frame(99, 1),
    ],
    ids=lambda frames: frames[:17].hex(),
)
def test_a_receiver_refuses_frames_that_break_a_rule(frames: bytes) -> None:
    receiver = AnsweringEnd()
    receiver.receive(frame(REQUEST, 1, 1 << 30))
    with pytest.raises(Malformed):
        receiver.receive(frames)


@pytest.mark.parametrize(
    "frames",
    [
        frame(LAST, 2),
        frame(REQUEST, 1),
        frame(CREDIT, 1, 1),
        frame(DATA, 1, 0, b"of no answer"),
        frame(PIECE, 1, 5) + frame(LAST, 1),
        frame(LAST, 1, 1, b"more than announced"),
        frame(PIECE, 1) * (multiplexing.ANSWER_WINDOW_BYTES // HEADER.size + 2),
    ],
    ids=lambda frames: frames[:17].hex(),
)
def test_a_caller_refuses_frames_that_break_a_rule(frames: bytes) -> None:
    caller = CallingEnd(100)
    caller.request(b"", b"", "")
    with pytest.raises(Malformed):
        caller.receive(frames)


@given(st.lists(st.builds(frame, st.integers(0, 9), st.integers(0, 3), st.integers(0, 9), st.binary(max_size=9))))
def test_any_frames_raise_nothing_but_malformed(frames: list[bytes]) -> None:
    caller = CallingEnd(5)
    caller.request(b"", NOISE[:100_000], "")
    caller.take_output()
    for end in (caller, AnsweringEnd()):
        try:
            end.receive(b"".join(frames))
        except Malformed:
            continue


def test_a_head_cannot_be_given_further_headers_by_a_value() -> None:
    assert unpack_head(pack_head("200", {"A": "é", "B": ""})) == ("200", {"A": "é", "B": ""})
    with pytest.raises(ValueError, match="line break"):
        pack_head("200", {"A": "x\nAtoll-Tenant\nother"})
    for head in (b"200\nA", b"\xff"):
        with pytest.raises(Malformed):
            unpack_head(head)
