"""Doorbell messages between gateway and model worker, beside the shared memory.

The body of a request lies in a slot of the shared memory, the message names the slot, and the answer is written
to the same slot. Each message is one packet of an ``AF_UNIX SOCK_SEQPACKET`` pair, so it arrives whole.
Messages about short runs of the shared model workers may be joined in one packet, because a system call and a wake-up
for each would take longer than the runs.
Deadlines use the machine's monotonic clock, which both processes share.

A worker that runs the code of a model has a second pair and a second memory, over which the code calls other models
through the gateway.
"""

import struct
from collections.abc import Sequence

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.read_only_dataclass import copy_with, read_only
from agent.logic.serving.called_models import CalledModel
from agent.logic.serving.fair_queue import Priority, QueueTurn

_INFER = struct.Struct("<BBHII q Q 8s d d QHI 16s ???")
_PRIORITIES = {int(priority): priority for priority in Priority}
_ANSWER = struct.Struct("<BBHHH q Q Q I I I I I I I I I I I ? H")
"""The name of a model server may follow."""
_MORE = struct.Struct("<BxxxxxxxQd")
_CALL = struct.Struct("<BxHHxx Q I I I Q ?")
_US_MAX = 0xFFFFFFFF
_TIMES = ("compute_us", "queue_us", "run_us", "input_us", "output_us", "prompt_us")
SERVER_BYTES_MAX = 112
"""A longer name of a model server loses its beginning: the end tells the servers of one URL apart."""
RING_BYTES_MAX = 192
"""No message is longer."""
JOINED_MAX = 64
"""Messages in one packet: the requests of the largest batch."""
PACKET_BYTES_MAX = 1 + JOINED_MAX * max(_INFER.size, _ANSWER.size)

_INFER_TAG, _ANSWER_TAG, _MORE_TAG, _CALL_TAG = 1, 3, 4, 5
_JOINED = b"\x06"
"""Begins a packet of several requests, or of several answers without the name of a server."""
_JOINED_SIZES = {_JOINED + bytes([_INFER_TAG]): _INFER.size, _JOINED + bytes([_ANSWER_TAG]): _ANSWER.size}
_IS_FIRST, _IS_PART = 1, 2


@read_only
class InferRing:
    """Gateway to worker: a request lies in a slot."""

    number: int
    """Number of the request, repeated in the answer."""
    slot: int
    offset: int
    """Offset of the body in the slot, bytes, such that binary tensors are aligned."""
    body_bytes: int
    header_bytes: int | None
    """Length of the JSON part; None = all JSON, 0 = raw tensor."""
    key: bytes
    deadline: float
    """Monotonic seconds."""
    received_at: float
    """Monotonic seconds at which the gateway began to wait for a slot; the reported queue time starts here."""
    turn: QueueTurn
    takes_several: bool = False
    """Whether the gateway accepts several answers. A model with a single answer sends empty answers before it, to say
    that it is still at work.
    """
    is_quiet: bool = False
    """The site has so few runs that this one may use the idle cores."""
    is_call: bool = False
    """The code of a model at this site asks, so the answer may fill the whole slot."""

    def pack(self) -> bytes:
        """The ring as bytes."""
        header = -1 if self.header_bytes is None else self.header_bytes
        turn = self.turn
        return _INFER.pack(
            _INFER_TAG,
            turn.priority,
            self.slot,
            self.offset,
            self.body_bytes,
            header,
            self.number,
            self.key,
            self.deadline,
            self.received_at,
            turn.application,
            turn.weight,
            min(turn.cost_us, _US_MAX),
            turn.cache_salt,
            self.takes_several,
            self.is_quiet,
            self.is_call,
        )


@read_only
class RunStats:
    """What the worker knows of one request so far: its times, its batch and its tokens."""

    queue_us: int = 0
    """From ``received_at`` to the start of the run, without ``input_us``."""
    run_us: int = 0
    """Time inside the model, microseconds; 0 if it did not run."""
    together: int = 1
    """Requests in the same batch; all report the same ``run_us``."""
    is_first: bool = True
    """True for one request of each batch."""
    input_us: int = 0
    """Time to parse the request and build its tensors."""
    output_us: int = 0
    """Time to write the answer."""
    rows: int = 1
    """Rows of this request; 1 if the model takes no batches."""
    rows_together: int = 1
    """Rows of the whole batch."""
    prompt_tokens: int = 0
    """Tokens of the prompt that a language model has read; what it knew of the prompt is not counted."""
    prompt_us: int = 0
    """The part of ``run_us`` until the first token of the answer."""
    answer_tokens: int = 0
    cached_tokens: int = 0
    """Tokens of the prompt that the model knew from an earlier request."""
    is_estimate: bool = False
    """A model server has not reported all of the tokens."""
    error_status: int = 0
    """The status that the request counts with if the answer's own hides a failure, as that of an error event does."""
    server: str = ""
    """The model server that had the request."""
    compute_us: int = 0
    """The request's share of ``run_us``, which is less if the model has worked on others at the same time."""
    called: tuple[CalledModel, ...] = ()
    """The models that its code has called; the tokens above include theirs. The gateway adds them, not the worker."""

    @property
    def has_tokens(self) -> bool:
        """Whether any were read or written."""
        return bool(self.prompt_tokens or self.cached_tokens or self.answer_tokens)

    @property
    def is_text(self) -> bool:
        """Whether it comes from a language model."""
        return bool(self.prompt_tokens or self.cached_tokens or self.server)


NOT_RUN = RunStats()
"""Timing of a request that did not reach the model."""


@read_only
class AnswerRing:
    """Worker to gateway: the answer is at the start of the request's slot."""

    number: int
    slot: int
    status: int
    json_bytes: int | None
    """Length of the JSON part of a binary answer; None = all JSON."""
    body_bytes: int
    ran: RunStats = NOT_RUN
    is_last: bool = True
    """False if more answers to the same request follow, each after a ``MoreRing``."""

    def pack(self) -> bytes:
        """The ring as bytes."""
        header = -1 if self.json_bytes is None else self.json_bytes
        ran = self.ran
        if (ran.compute_us | ran.queue_us | ran.run_us | ran.input_us | ran.output_us | ran.prompt_us) > _US_MAX:
            ran = copy_with(ran, **{name: min(getattr(ran, name), _US_MAX) for name in _TIMES})
        packet = _ANSWER.pack(
            _ANSWER_TAG,
            (_IS_FIRST if ran.is_first else 0) | (0 if self.is_last else _IS_PART),
            self.slot,
            self.status,
            ran.together,
            header,
            self.number,
            self.body_bytes,
            ran.compute_us,
            ran.queue_us,
            ran.run_us,
            ran.input_us,
            ran.output_us,
            ran.rows,
            ran.rows_together,
            ran.prompt_tokens,
            ran.prompt_us,
            ran.answer_tokens,
            ran.cached_tokens,
            ran.is_estimate,
            ran.error_status,
        )
        if ran.server:
            packet += ran.server.encode("ascii", "replace")[-SERVER_BYTES_MAX:]
        return packet


@read_only
class MoreRing:
    """Gateway to worker: the last answer was taken out of the slot, and the next one may be written."""

    number: int
    deadline: float = 0.0
    """New deadline of the request, monotonic seconds; 0: as before."""

    def pack(self) -> bytes:
        """The ring as bytes."""
        return _MORE.pack(_MORE_TAG, self.number, self.deadline)


class CallRing(Struct):
    """The code of a model to the gateway: it calls another model. The gateway answers with ``AnswerRing``."""

    number: int
    """Number of the call, repeated in the answer."""
    slot: int
    name_bytes: int
    """Length of the called model's name at the start of the slot, UTF-8: ``NAME`` or ``NAME:VERSION``."""
    offset: int
    """Offset of the body in the slot, such that binary tensors are aligned."""
    body_bytes: int
    """0 if the code asks for the model's metadata."""
    header_bytes: int
    """Length of the body's JSON part."""
    stream: int = 0
    """The code's number for an answer in pieces; 0: none. A call with a body begins it, and others take its pieces."""
    is_stop: bool = False
    """The code leaves ``stream``. This takes no slot, and gets no answer."""

    def pack(self) -> bytes:
        """The ring as bytes."""
        return _CALL.pack(
            _CALL_TAG,
            self.slot,
            self.name_bytes,
            self.number,
            self.offset,
            self.body_bytes,
            self.header_bytes,
            self.stream,
            self.is_stop,
        )


Ring = InferRing | AnswerRing | MoreRing | CallRing


def join_rings(packed: Sequence[bytes]) -> bytes:
    """Return one packet for up to ``JOINED_MAX`` requests, or answers that name no server."""
    return packed[0] if len(packed) == 1 else _JOINED + b"".join(packed)


def unpack_rings(packet: bytes) -> list[Ring]:
    """Decode a packet of one or several messages; errors as for ``unpack_ring``."""
    size = _JOINED_SIZES.get(packet[:2])
    if size is None:
        return [unpack_ring(packet)]
    return [unpack_ring(packet[start : start + size]) for start in range(len(_JOINED), len(packet), size)]


def unpack_ring(data: bytes) -> Ring:
    """Decode one message.

    Raises:
        Malformed: unknown size or tag; the two processes have different versions.
    """
    tag = data[0] if data else 0
    if tag == _INFER_TAG and len(data) == _INFER.size and data[1] in _PRIORITIES:
        (
            _,
            priority,
            slot,
            offset,
            body_bytes,
            header,
            number,
            key,
            deadline,
            received_at,
            application,
            weight,
            cost_us,
            cache_salt,
            takes_several,
            is_quiet,
            is_call,
        ) = _INFER.unpack(data)
        turn = QueueTurn(application, weight, _PRIORITIES[priority], cost_us, cache_salt)
        return InferRing(
            number,
            slot,
            offset,
            body_bytes,
            None if header < 0 else header,
            key,
            deadline,
            received_at,
            turn,
            takes_several,
            is_quiet,
            is_call,
        )
    if tag == _ANSWER_TAG and len(data) >= _ANSWER.size:
        return _unpack_answer(data)
    if tag == _MORE_TAG and len(data) == _MORE.size:
        return MoreRing(*_MORE.unpack(data)[1:])
    if tag == _CALL_TAG and len(data) == _CALL.size:
        _, slot, name_bytes, number, *rest = _CALL.unpack(data)
        return CallRing(number, slot, name_bytes, *rest)
    raise Malformed(f"doorbell packet of {len(data)} bytes with tag {tag}")


def _unpack_answer(data: bytes) -> AnswerRing:
    (
        _,
        marks,
        slot,
        status,
        together,
        header,
        number,
        body_bytes,
        compute_us,
        queue_us,
        run_us,
        input_us,
        output_us,
        rows,
        rows_together,
        prompt_tokens,
        prompt_us,
        answer_tokens,
        cached_tokens,
        is_estimate,
        error_status,
    ) = _ANSWER.unpack_from(data)
    server = data[_ANSWER.size :]
    ran = RunStats(
        queue_us,
        run_us,
        together,
        marks & _IS_FIRST != 0,
        input_us,
        output_us,
        rows,
        rows_together,
        prompt_tokens,
        prompt_us,
        answer_tokens,
        cached_tokens,
        is_estimate,
        error_status,
        server.decode("ascii", "replace") if server else "",
        compute_us,
    )
    return AnswerRing(number, slot, status, None if header < 0 else header, body_bytes, ran, not marks & _IS_PART)
