"""Calls of other models, answered by a gateway in a thread."""

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
from PIL import Image

from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.error_responses import error_body
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.python_function_signature import read_signature
from agent.logic.serving.request import parse_request
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, CallRing, unpack_ring
from agent.workers.python_models.cancellation import RequestOver
from agent.workers.python_models.model_to_model_calls import ModelCallClient, ModelCallFailed, Models
from agent.workers.runtime.tensors import Array, array_of, write_answer
from tests.unit.virtual_time import block_until

FREE = (-1,)


def described(name: str, datatype: str, version: str = "1") -> Signature:
    spec = TensorSpec("x", DATATYPES[datatype], FREE)
    return Signature(name, version, (spec,), (TensorSpec("y", DATATYPES[datatype], FREE),))


def classify(image: Image.Image, top: int = 1) -> dict[str, float]: ...


class Gateway:
    """Knows a few models, which return what they are given."""

    def __init__(self, slots: int = 8) -> None:
        self.doorbell, theirs = doorbell_pair()
        self.slots = SharedSlots.create(slots, 65_536)
        self.models = {
            "same": described("same", "FP32"),
            "words": described("words", "BYTES"),
            "photo": read_signature(classify, "photo", "1").signature,
        }
        self.asked: list[str] = []
        self.open = threading.Event()
        """Answers wait for it."""
        self.open.set()
        self.is_over = False
        self.calls = ModelCallClient(self.check)
        self.calls.attach(theirs, SharedSlots(os.dup(self.slots.fileno())))
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def check(self) -> None:
        if self.is_over:
            raise RequestOver("over")

    def run(self) -> None:
        with suppress(ConnectionError):  # with calls that nobody reads any more
            self.serve()

    def serve(self) -> None:
        while packet := self.doorbell.recv(RING_BYTES_MAX):
            ring = unpack_ring(packet)
            assert isinstance(ring, CallRing)
            self.open.wait(10)
            slot = self.slots.slot(ring.slot)
            name = bytes(slot[: ring.name_bytes]).decode()
            status, json_bytes, size = self.answer(name, ring, slot)
            self.doorbell.send(AnswerRing(ring.number, ring.slot, status, json_bytes, size).pack())

    def answer(self, name: str, ring: CallRing, slot: memoryview) -> tuple[int, int | None, int]:
        signature = self.models.get(name)
        if signature is None or not ring.body_bytes:
            self.asked.append(name)
            found = signature.metadata() if signature else error_body(f"unknown model {name!r}")
            slot[: len(found)] = found
            return 200 if signature else 404, None, len(found)
        body = slot[ring.offset : ring.offset + ring.body_bytes]
        try:
            request = parse_request(body, ring.header_bytes, signature)
        except Exception as error:  # noqa: BLE001
            text = error_body(str(error))
            slot[: len(text)] = text
            return 400, None, len(text)
        outputs: list[Array] = [np.array([b'{"cat":0.5}'], object)]
        if name != "photo":
            outputs = [array_of(tensor, body).copy() for tensor in request.inputs]
        found_ = write_answer(slot, request, outputs, model=name, version="1", served_by="here")
        return 200, found_.json_bytes, found_.body_bytes

    def close(self) -> None:
        self.open.set()
        self.calls._link.end()
        self.thread.join(10)
        self.doorbell.close()
        self.slots.close()


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    made = Gateway()
    yield made
    made.close()


def test_values_are_converted_by_the_models_metadata(gateway: Gateway) -> None:
    models = Models(gateway.calls)
    assert models.same(x=np.arange(3.0))["y"].dtype == np.float32
    assert models["same"](x=[1, 2])["y"].tolist() == [1, 2]
    assert models.same(x=np.arange(6.0)[::-2])["y"].tolist() == [5, 3, 1]
    assert models.words(x=["für", "b"])["y"].tolist() == ["für", "b"]
    assert models.words(x=[])["y"].tolist() == []
    assert models.photo(image=Image.new("RGB", (2, 2)))["output"] == {"cat": 0.5}
    assert gateway.asked == ["same", "words", "photo"]


def test_many_threads_call_at_once(gateway: Gateway) -> None:
    """More than there are slots, and each gets its own answer."""

    def call(number: int) -> bool:
        found = gateway.calls.call("same", {"x": np.full(number % 50 + 1, number)})["y"]
        return found.tolist() == [number] * (number % 50 + 1)

    with ThreadPoolExecutor(12) as pool:
        assert all(pool.map(call, range(300)))


def test_a_wrong_call_says_what_the_model_takes(gateway: Gateway) -> None:
    models = Models(gateway.calls)
    with pytest.raises(ModelCallFailed, match="unknown model 'nobody'") as failed:
        models.nobody(x=1)
    assert failed.value.status == 404
    with pytest.raises(TypeError, match=r"'same' has no input 'z'; it takes x \(FP32 \[-1\]\)"):
        models.same(x=1, z=2)
    with pytest.raises(TypeError, match="'same' lacks 'x'"):
        models.same()
    with pytest.raises(TypeError, match=r"input 'x' of model 'same': expected FP32, given <U1"):
        models.same(x=["a"])
    with pytest.raises(ValueError, match="a call may take 65536"):
        models.same(x=np.zeros(20_000))


def test_a_new_version_may_take_something_else(gateway: Gateway) -> None:
    assert gateway.calls.call("same", {"x": [1]})["y"].dtype == np.float32
    gateway.models["same"] = described("same", "INT64", "2")
    assert gateway.calls.call("same", {"x": [1]})["y"].dtype == np.int64
    assert gateway.asked == ["same", "same"]


def test_a_call_that_is_given_up_keeps_its_slot_until_it_is_answered() -> None:
    gateway = Gateway(slots=1)
    try:
        gateway.calls.call("same", {"x": [1]})
        gateway.open.clear()

        def give_up() -> None:
            block_until(lambda: gateway.calls._link._waiting)
            gateway.is_over = True

        threading.Thread(target=give_up).start()
        with pytest.raises(RequestOver):
            gateway.calls.call("same", {"x": [1]})
        assert gateway.slots.is_cancelled(0, 3)
        gateway.is_over = False
        gateway.open.set()
        assert gateway.calls.call("same", {"x": [2]})["y"].tolist() == [2]
    finally:
        gateway.close()


def test_calls_fail_when_the_gateway_ends(gateway: Gateway) -> None:
    gateway.open.clear()
    failed: list[Any] = []

    def call() -> None:
        try:
            gateway.calls.call("same", {"x": [1]})
        except ModelCallFailed as error:
            failed.append(error.status)

    callers = [threading.Thread(target=call) for _ in range(3)]
    for caller in callers:
        caller.start()
    block_until(lambda: len(gateway.calls._link._waiting) == 3)
    gateway.calls._link.end()
    for caller in callers:
        caller.join(10)
    assert failed == [503] * 3
