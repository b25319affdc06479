"""Calls of other models by the code of a model: ``models.det(x=array)["y"]``.

A call is a request of the Open Inference Protocol with binary tensors, written into a slot of the calls memory. The
gateway runs it like any other, here or at another site, on behalf of the request that this process answers.

Several threads may call at once. One of the waiting threads reads the doorbell for all: a thread that only reads would
make every call wait for a switch of threads.
"""

import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from math import prod
from typing import Any, TypeVar

import numpy as np
import orjson

from agent.drivers.processes.shared_memory import ALIGNMENT, SharedSlots
from agent.foundation.errors import Malformed
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import error_message
from agent.logic.serving.language_interface import REQUEST, RESPONSE
from agent.logic.serving.model_signature import FREE, LANGUAGE, PYTHON, Signature, TensorSpec, signature_of_metadata
from agent.logic.serving.python_function_signature import Kinds, kinds_of
from agent.logic.serving.request import InputTensor
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, CallRing, unpack_ring
from agent.workers.python_models.cancellation import CHECK_EVERY_S
from agent.workers.python_models.language_call import LanguageCall, load_language_call
from agent.workers.runtime.code_values import numbers_of_bfloat16, read_value, write_tensor, write_value
from agent.workers.runtime.json_values import NotAsDeclared
from agent.workers.runtime.tensors import Array, array_of, binary_form, elements_of

NAME_BYTES_MAX = 1024
"""Longest name of a called model, with its version; the gateway knows none as long."""
_OUTDATED = (400, 404)
"""Statuses of a request that does not fit the model: a new version may take other inputs."""
_PROMPT_REFUSALS = (400, 413, 422)
T = TypeVar("T")


class ModelCallFailed(RuntimeError):
    """Another model did not answer; the text says why."""

    def __init__(self, text: str, status: int) -> None:
        """``status``: as in HTTP."""
        super().__init__(text)
        self.status = status
        self.is_prompt_refused = False
        """A language model has refused the request, as it does if the client's text is too long."""


@dataclass(frozen=True, slots=True)
class _CalledModel:
    """What a called model takes and gives."""

    signature: Signature
    kinds: Kinds


@dataclass(frozen=True, slots=True)
class _Piece:
    """One answer of a language model."""

    model: str
    content: dict[str, Any]
    is_last: bool


class Models:
    """Other models by name: ``models.det(x=array)``, or ``models["det-v2:3"](x=array)``."""

    def __init__(self, calls: "ModelCallClient", is_over: Callable[[], bool] = lambda: False) -> None:
        """``is_over``: whether the request was answered that these calls belong to."""
        self._calls, self._is_over = calls, is_over

    def __getitem__(self, name: str) -> Callable[..., Any]:
        """Return a function that calls the model with its inputs by name and returns its outputs by name."""

        def call(**inputs: Any) -> Any:
            if self._is_over():  # a later request may have another residency label
                text = f"model {name!r} is called for a request that has ended; use the models that each request gets"
                raise ModelCallFailed(text, 500)
            return self._calls.call(name, inputs)

        return call

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """As ``__getitem__``, for names that are Python identifiers, such as ``models.det``."""
        if name.startswith("__"):
            raise AttributeError(name)
        return self[name]


class ModelCallClient:
    """Sends calls to the gateway and waits for their answers."""

    def __init__(self, check: Callable[[], None]) -> None:
        """``check`` is called while a call waits, and raises when the request is over."""
        self._check = check
        self._link: _Link | None = None
        self._known: dict[str, _CalledModel] = {}
        self._streams = count(1)

    def attach(self, doorbell: socket.socket, slots: SharedSlots) -> None:
        """Use a new gateway; calls that wait for the former one fail."""
        former, self._link = self._link, _Link(doorbell, slots, self._check)
        self._known.clear()
        if former is not None:
            former.end()

    def call(self, name: str, inputs: Mapping[str, Any]) -> Any:
        """Call a model; return its outputs by name, or a language model's answer or chunks.

        Raises:
            TypeError, ValueError: the model does not take these inputs.
            ModelCallFailed: it is unknown, may not be called or did not answer.
        """
        called = self._known.get(name)
        if called is None:
            called = self._known[name] = self._fetch_signature(name)
            return self._run(name, called, inputs)
        try:
            return self._run(name, called, inputs)
        except (TypeError, ValueError, ModelCallFailed) as error:
            if getattr(error, "status", _OUTDATED[0]) not in _OUTDATED:
                raise
            newer = self._known[name] = self._fetch_signature(name)
            if newer == called:
                raise
            return self._run(name, newer, inputs)

    def _fetch_signature(self, name: str) -> _CalledModel:
        """Ask for the model's metadata."""
        signature = signature_of_metadata(self._exchange(name, b"", (), lambda body, _: bytes(body)))
        return _CalledModel(signature, kinds_of(signature))

    def _run(self, name: str, called: _CalledModel, inputs: Mapping[str, Any]) -> Any:
        if called.signature.platform == LANGUAGE:
            try:
                return self._run_language(name, called, load_language_call()(name, inputs))
            except ModelCallFailed as error:
                error.is_prompt_refused = error.status in _PROMPT_REFUSALS
                raise
        if called.kinds.is_stream:
            raise TypeError(f"model {name!r} gives several responses, and a call takes one")
        header, parts = self._encode(name, called, inputs)
        return self._exchange(name, header, parts, lambda body, ring: _outputs(body, ring, called.kinds))

    def _run_language(self, name: str, called: _CalledModel, call: LanguageCall) -> Any:
        header, parts = self._encode(name, called, {REQUEST: call.content})

        def read(body: memoryview, ring: AnswerRing) -> _Piece:
            model = orjson.loads(body[: ring.json_bytes])["model_name"]
            return _Piece(model, _outputs(body, ring, called.kinds)[RESPONSE], ring.is_last)

        if not call.is_stream:
            whole = self._exchange(name, header, parts, read)
            return call.read_answer(whole.model, whole.content)
        stream = next(self._streams)

        def take_chunks(piece: _Piece) -> Iterator[Any]:
            try:
                yield from call.read_chunks(piece.model, piece.content)
                while not piece.is_last:
                    piece = self._exchange(name, b"", (), read, stream)
                    yield from call.read_chunks(piece.model, piece.content)
            finally:
                if self._link is not None:
                    self._link.stop(stream)

        # It begins now, because a later request with another residency label might be the first to iterate.
        return take_chunks(self._exchange(name, header, parts, read, stream))

    def _encode(self, name: str, called: _CalledModel, inputs: Mapping[str, Any]) -> tuple[bytes, list[Array]]:
        """Return the JSON part of a request, and its tensors."""
        specs = {spec.name: spec for spec in called.signature.inputs}
        missing = specs.keys() - inputs.keys() - called.kinds.optional
        if missing or (unknown := inputs.keys() - specs.keys()):
            wrong = f"lacks {min(missing)!r}" if missing else f"has no input {min(unknown)!r}"
            takes = ", ".join(_describe_tensor(tensor) for tensor in specs.values())
            raise TypeError(f"model {name!r} {wrong}; it takes {takes or 'nothing'}")
        described, parts = [], []
        for key, value in inputs.items():
            spec = specs[key]
            if called.signature.platform == PYTHON and spec.shape == (FREE,):
                # Code may take any number of dimensions, which its metadata do not say; it checks them itself.
                spec = replace(spec, is_any_shape=True)
            kind = called.kinds.inputs[key]
            try:
                array = write_tensor(value, spec) if kind == "tensor" else np.array([write_value(kind, value)], object)
            except NotAsDeclared as error:
                raise TypeError(f"input {key!r} of model {name!r}: {error}") from None
            is_text = spec.datatype.kind == "bytes"
            parts.append(np.frombuffer(binary_form(array, spec.datatype), np.uint8) if is_text else array)
            described.append(
                {
                    "name": key,
                    "datatype": spec.datatype.name,
                    "shape": array.shape,
                    "parameters": {"binary_data_size": parts[-1].nbytes},
                }
            )
        header = orjson.dumps({"inputs": described, "parameters": {"binary_data_output": True}})
        return header, parts

    def _exchange(
        self,
        name: str,
        header: bytes,
        parts: Sequence[Array],
        read: Callable[[memoryview, AnswerRing], T],
        stream: int = 0,
    ) -> T:
        """Send a request and return what ``read`` makes of the answer; ``stream``: see ``CallRing``."""
        link = self._link  # a new gateway may take its place meanwhile
        if link is None:
            raise ModelCallFailed("no gateway runs at this site", 503)
        with link.slot() as (index, slot):
            encoded = name.encode()
            if len(encoded) > NAME_BYTES_MAX:
                raise ModelCallFailed(f"there is no model {name!r:.80}", 404)
            offset = -(-(len(encoded) + len(header)) // ALIGNMENT) * ALIGNMENT - len(header)
            body_bytes = len(header) + sum(part.nbytes for part in parts)
            if offset + body_bytes > len(slot):
                raise ValueError(
                    f"the inputs of model {name!r} take {body_bytes} bytes, and a call may take {len(slot)}"
                )
            slot[: len(encoded)] = encoded
            at = offset + len(header)
            slot[offset:at] = header
            for part in parts:
                # One copy, also of an array whose dimensions were transposed.
                np.ndarray(part.shape, part.dtype, slot, at)[...] = part
                at += part.nbytes
            answer = link.ask(index, len(encoded), offset, body_bytes, len(header), stream)
            body = slot[: answer.body_bytes]
            if answer.status != 200:  # noqa: PLR2004 - HTTP's OK
                text = error_message(bytes(body))
                raise ModelCallFailed(f"model {name!r}: {text}", answer.status)
            return read(body, answer)


class _Link:
    """The connection over which one gateway answers calls."""

    def __init__(self, doorbell: socket.socket, slots: SharedSlots, check: Callable[[], None]) -> None:
        doorbell.settimeout(CHECK_EVERY_S)
        self._doorbell, self._slots, self._check = doorbell, slots, check
        self._number = 0
        self._free = list(range(slots.slots))
        self._waiting: dict[int, AnswerRing | None] = {}
        """Answers by the numbers of calls, None until they arrive."""
        self._given_up: dict[int, int] = {}
        """Slots of calls for which nobody waits; the gateway still answers them."""
        self._changed = threading.Condition()
        self._is_reading = self._is_over = False

    def end(self) -> None:
        """Let all calls fail, and close what belongs to them."""
        with self._changed:
            self._is_over = True
            self._changed.notify_all()
            self._doorbell.close()
            self._slots.close()

    @contextmanager
    def slot(self) -> Iterator[tuple[int, memoryview]]:
        """Lend a free slot."""
        with self._changed:
            self._wait_until(lambda: bool(self._free) and not self._is_over)
            index = self._free.pop()
            memory = self._slots.slot(index)
        try:
            yield index, memory
        finally:
            with self._changed:
                if index not in self._given_up.values():
                    self._free.append(index)
                    self._changed.notify_all()

    def stop(self, stream: int) -> None:
        """Leave a stream. It takes no lock, because the garbage collector may call it."""
        with suppress(OSError):  # the stream has ended with the gateway
            self._doorbell.send(CallRing(0, 0, 0, 0, 0, 0, stream, is_stop=True).pack())

    def ask(
        self, slot: int, name_bytes: int, offset: int, body_bytes: int, header_bytes: int, stream: int
    ) -> AnswerRing:
        """Tell the gateway of the request in a slot, and wait for the answer."""
        with self._changed:
            self._number = number = self._number + 1
            self._waiting[number] = None
            ring = CallRing(number, slot, name_bytes, offset, body_bytes, header_bytes, stream)
            try:
                self._doorbell.send(ring.pack())
            except OSError:
                self._is_over = True
            try:
                self._wait_until(lambda: self._waiting[number] is not None)
            finally:
                answer = self._waiting.pop(number)
                if answer is None:
                    self._given_up[number] = slot
                    if not self._is_over:
                        self._slots.cancel(slot, number)
            assert answer is not None, "it was waited for"
            return answer

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Read answers, or let another thread read them, until ``is_done``; called with the lock.

        Raises:
            ModelCallFailed: the gateway has ended.
        """
        while not is_done():
            if self._is_over:
                raise ModelCallFailed("this site's gateway has restarted", 503)
            self._check()
            if self._is_reading:
                self._changed.wait(CHECK_EVERY_S)
                continue
            self._is_reading = True
            self._changed.release()
            try:
                packet = self._receive()
            finally:
                self._changed.acquire()
                self._is_reading = False
                self._changed.notify_all()
            if packet is not None:
                self._handle(packet)

    def _receive(self) -> bytes | None:
        """Return the next message, None if there is none yet; empty if the gateway has ended."""
        try:
            return self._doorbell.recv(RING_BYTES_MAX)
        except TimeoutError:
            return None
        except OSError:
            return b""

    def _handle(self, packet: bytes) -> None:
        if not packet:
            self._is_over = True
            return
        ring = unpack_ring(packet)
        if not isinstance(ring, AnswerRing):
            raise Malformed("the gateway sent a message that is not the response to a call")
        if ring.number in self._given_up:
            self._free.append(self._given_up.pop(ring.number))
        elif ring.number in self._waiting:
            self._waiting[ring.number] = ring


def _describe_tensor(spec: TensorSpec) -> str:
    return f"{spec.name} ({spec.datatype.name} {list(spec.shape)})"


def _outputs(body: memoryview, ring: AnswerRing, kinds: Kinds) -> Mapping[str, Any]:
    """Copy the outputs out of the slot."""
    json_bytes = ring.body_bytes if ring.json_bytes is None else ring.json_bytes
    at, found = json_bytes, {}
    for item in orjson.loads(body[:json_bytes])["outputs"]:
        name, shape = item["name"], tuple(item["shape"])
        size = item["parameters"]["binary_data_size"]
        tensor = InputTensor(TensorSpec(name, DATATYPES[item["datatype"]], shape), shape, None, at, size)
        kind = kinds.outputs.get(name, "tensor")
        if kind != "tensor" and prod(shape) == 1:
            (element,) = elements_of(body[at : at + size], tensor)
            found[name] = read_value(kind, bytes(element), name)
        else:
            array = array_of(tensor, body)
            is_bfloat16 = tensor.spec.datatype.name == "BF16"
            found[name] = numbers_of_bfloat16(array) if is_bfloat16 else array.copy()
        at += size
    return found
