"""Every request gets one answer: its result, refused, late, cancelled or given up."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from onnx import parser

from agent.foundation.errors import UsageError
from agent.logic.serving.batch_selection import BatchSizes
from agent.logic.serving.onnx import parallel_run_choice
from agent.logic.serving.shared_memory_doorbell import InferRing
from agent.workers.onnx import scheduler
from agent.workers.onnx.scheduler import EXIT_STUCK, Runner, ScheduledModel
from agent.workers.runtime.session import ModelSession, Terminated
from tests.unit.virtual_time import block_until
from tests.unit.workers.fake_gateway import TURN, FakeGateway

pytestmark = pytest.mark.usefixtures("virtual_clock")

KEY = b"endless!"
MODEL = """<ir_version: 8, opset_import: ["" : 17]>
g (int64 n) => (float total) {
    start = Constant<value_float = 1.0>()
    total = Loop<body = b (int64 i, bool go, float t) => (bool go_out, float t_out) {
        go_out = Identity(go)
        t_out = Add(t, t)
    }>(n, , start)
}"""


class Gateway(FakeGateway):
    def __init__(self, runner: Runner) -> None:
        super().__init__(4, 65_536)
        self.runner = runner
        runner.attach(self.link.doorbell, self.link.slots)

    def ring(self, rounds: int, *, left_s: float = 10.0, slot: int = 0, key: bytes = KEY, **more: Any) -> int:
        given = {"name": "n", "shape": [], "datatype": "INT64", "data": [rounds]}
        body = json.dumps({"inputs": [given], **more}).encode()
        return self.send(body, slot=slot, key=key, left_s=left_s)


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    runner = Runner(1, exit_process=lambda _: None)
    content = parser.parse_model(MODEL).SerializeToString()
    runner.models[KEY] = ScheduledModel(ModelSession(content, "endless", "1", ()), "berlin")
    with Gateway(runner) as gateway:
        yield gateway


def test_a_request_is_answered_in_its_slot(gateway: Gateway) -> None:
    number = gateway.ring(3, slot=2, id="r")
    ring, content = gateway.answer()
    assert (ring.number, ring.slot, ring.status) == (number, 2, 200)
    assert ring.ran.run_us > 0
    assert ring.ran.input_us > 0
    assert ring.ran.output_us > 0
    assert content["id"] == "r"
    assert content["outputs"][0]["data"] == [8.0]
    assert content["parameters"] == {"served_by": "berlin"}
    assert gateway.slots.runners == 1
    assert gateway.slots.running() == []


def test_an_answer_that_cannot_fit_is_refused_before_the_run(gateway):
    model = parser.parse_model("""<ir_version: 8, opset_import: ["" : 17]>
    g (float[n, 1] x) => (float[n, 1000] y) <int64[2] times = {1, 1000}> { y = Tile(x, times) }""")
    session = ModelSession(model.SerializeToString(), "wide", "1", ())
    gateway.runner.models[KEY] = ScheduledModel(session, "berlin", BatchSizes(8))

    def ask(rows):
        gateway.ring(0, inputs=[{"name": "x", "shape": [rows, 1], "datatype": "FP32", "data": [0] * rows}])
        return gateway.answer()

    assert ask(16)[0].status == 200
    ring, content = ask(17)
    assert "at least 68000 bytes is too large" in content["error"]
    assert not ring.ran.run_us


def test_a_long_run_at_a_quiet_site_asks_for_a_second_session_once_and_then_uses_it(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    def total(*, is_quiet: bool) -> float:
        gateway.is_quiet = is_quiet
        gateway.ring(3)
        return gateway.answer()[1]["outputs"][0]["data"][0]

    asked: list[bytes] = []
    gateway.runner.on_slow = asked.append
    loaded = gateway.runner.models[KEY]
    loaded.asks_at = 0.0
    monkeypatch.setattr(parallel_run_choice, "SLOW_US", 10**9)
    assert (total(is_quiet=True), asked) == (8, [])
    monkeypatch.setattr(parallel_run_choice, "SLOW_US", 0)
    assert (total(is_quiet=False), asked) == (8, [])
    assert (total(is_quiet=True), total(is_quiet=True), asked) == (8, 8, [KEY])
    told_apart = parser.parse_model(MODEL.replace("= 1.0", "= 10.0")).SerializeToString()
    loaded.parallel = ModelSession(told_apart, "endless", "1", ())
    assert (total(is_quiet=False), total(is_quiet=True)) == (8, 80)


def test_a_refusal_is_answered_too(gateway: Gateway) -> None:
    gateway.ring(3, outputs=[{"name": "nope"}])
    ring, content = gateway.answer()
    assert ring.status == 400
    assert "'nope'" in content["error"]
    gateway.ring(3, key=b"unknown!")
    assert gateway.answer()[0].status == 503


def test_a_run_is_stopped_at_its_deadline_and_the_next_one_is_not(gateway: Gateway, virtual_clock) -> None:
    gateway.ring(10**9, left_s=0.2)
    gateway.ring(3, slot=1)
    block_until(lambda: gateway.runner._runs)
    virtual_clock.advance(0.2)
    ring, content = gateway.answer()
    assert ring.status == 504
    assert "deadline" in content["error"]
    assert gateway.answer()[0].status == 200


def test_an_idle_thread_takes_requests_that_came_in_one_packet_with_a_long_one(virtual_clock) -> None:
    runner = Runner(2, exit_process=lambda _: None)
    content = parser.parse_model(MODEL).SerializeToString()
    runner.models[KEY] = ScheduledModel(ModelSession(content, "endless", "1", ()), "berlin")
    with Gateway(runner) as gateway:
        (waiting,) = runner._queues
        block_until(lambda: waiting._at_socket == 2)
        with gateway.joined():
            endless = gateway.ring(10**9)
            short = [gateway.ring(3, slot=1), gateway.ring(3, slot=2)]
        block_until(lambda: any(run.works[0].run_at for run in tuple(runner._runs)))
        virtual_clock.advance(0.1)
        assert sorted(gateway.answer()[0].number for _ in short) == short
        gateway.slots.cancel(0, endless)
        virtual_clock.advance(0.1)
        assert gateway.answer()[0].number == endless


def test_a_requests_own_timeout_counts(gateway: Gateway, virtual_clock) -> None:
    gateway.ring(10**9, parameters={"timeout": 100_000})
    block_until(lambda: gateway.runner._runs)
    virtual_clock.advance(0.05)
    block_until(lambda: gateway.runner._next_check > time.monotonic())  # the watchdog has checked again
    assert [run.stopped_at for run in gateway.runner._runs] == [float("inf")]
    virtual_clock.advance(0.05)
    assert gateway.answer()[0].status == 504


def test_what_is_too_late_is_not_begun(gateway: Gateway) -> None:
    gateway.ring(10**9, left_s=-1)
    ring, _ = gateway.answer()
    assert (ring.status, ring.ran.run_us) == (504, 0)


def test_a_cancelled_run_stops_and_hands_its_slot_back(gateway: Gateway) -> None:
    running = gateway.ring(10**9)
    block_until(gateway.slots.running)
    assert gateway.slots.running() == [KEY]
    waiting = gateway.ring(10**9, slot=1)
    gateway.slots.cancel(1, waiting)
    gateway.slots.cancel(0, running)
    gateway.slots.cancel(2, 99)
    answers = [gateway.answer()[0] for _ in range(2)]
    assert {(ring.number, ring.status) for ring in answers} == {(running, 499), (waiting, 499)}


def test_a_gateway_that_goes_away_leaves_nothing_running(gateway: Gateway) -> None:
    gateway.ring(10**9)
    block_until(gateway.slots.running)
    gateway.doorbell.close()
    block_until(lambda: not gateway.slots.running())


class Deaf:
    """Native code that does not listen to ``terminate``."""

    uses_cuda = False

    def __init__(self, like: ModelSession, *, is_busy: bool) -> None:
        self.signature, self.name, self.version = like.signature, like.name, like.version
        self.may_end, self.is_busy, self.options = threading.Event(), is_busy, None

    def run(self, _request: Any, _inputs: Any, options: Any) -> list[Any]:
        self.options = options
        block_until(lambda: options.terminate)  # only the CPU time after that counts
        while self.is_busy and not self.may_end.is_set():
            pass
        self.may_end.wait()
        raise Terminated("at last")


def run_past_deadline(gateway: Gateway, virtual_clock, *, is_busy: bool) -> tuple[Deaf, list[int]]:
    """Return a run that has just been told to stop, and the list that receives the process's exit status."""
    deaf, ended = Deaf(gateway.runner.models[KEY].session, is_busy=is_busy), []
    gateway.runner.models[KEY] = ScheduledModel(deaf, "berlin")

    def end(status: int) -> None:
        ended.append(status)
        deaf.may_end.set()

    gateway.runner._exit = end
    gateway.ring(1, left_s=1.0)
    block_until(lambda: deaf.options)
    with gateway.runner._lock:  # between two checks of the watchdog
        virtual_clock.advance(1.0)
    block_until(lambda: deaf.options.terminate)
    return deaf, ended


def test_a_run_that_the_machine_keeps_waiting_after_its_end_does_not_end_the_process(
    gateway: Gateway, virtual_clock
) -> None:
    deaf, ended = run_past_deadline(gateway, virtual_clock, is_busy=False)
    virtual_clock.advance(scheduler.BLOCKED_AFTER_S - 0.1)
    block_until(lambda: gateway.runner._next_check > time.monotonic())  # the watchdog has checked again
    deaf.may_end.set()
    assert gateway.answer()[0].status == 504
    assert ended == []


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_run_that_does_not_stop_ends_the_process(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, virtual_clock, *, is_busy: bool
) -> None:
    monkeypatch.setattr(scheduler, "STUCK_AFTER_S", 0.02)
    _, ended = run_past_deadline(gateway, virtual_clock, is_busy=is_busy)
    virtual_clock.advance(scheduler.STUCK_AFTER_S if is_busy else scheduler.BLOCKED_AFTER_S)
    ring, _ = gateway.answer()
    assert ended[0] == EXIT_STUCK
    assert ring.status == 504


# --- several at once -----------------------------------------------------------------------------
ROWS = b"by rows!"


class Counting:
    """A model of rows that says how many came at once, and can be held up or made to fail."""

    uses_cuda = False
    computes_in_caller = True

    def __init__(self) -> None:
        text = """<ir_version: 8, opset_import: ["" : 13]> g (float[N] x) => (float[N] y) {
            y = Neg(x)
        }"""
        content = parser.parse_model(text).SerializeToString()
        self._inner = ModelSession(content, "rows", "1", ())
        self.signature, self.name, self.version = self._inner.signature, "rows", "1"
        self.sizes: list[int] = []
        self.passes = threading.Semaphore(0)
        self.refused: float | None = None

    def run(self, request: Any, inputs: Any, options: Any) -> list[Any]:
        return self.run_named([o.spec.name for o in request.outputs], {"x": inputs[0]}, options)

    def run_named(self, names: list[str], feeds: dict[str, Any], options: Any) -> list[Any]:
        self.sizes.append(len(feeds["x"]))
        block_until(lambda: options.terminate or self.passes.acquire(blocking=False))
        if options.terminate:
            raise Terminated("stopped")
        if self.refused in feeds["x"]:
            raise UsageError("this value is not taken")
        return self._inner.run_named(names, feeds, options)


@pytest.fixture
def counting(gateway: Gateway) -> Counting:
    model = Counting()
    gateway.runner.models[ROWS] = ScheduledModel(model, "berlin", BatchSizes())  # type: ignore[arg-type]
    return model


def ring_rows(gateway: Gateway, slot: int, values: list[float], left_s: float = 10.0) -> int:
    given = {"name": "x", "shape": [len(values)], "datatype": "FP32", "data": values}
    body = json.dumps({"inputs": [given]}).encode()
    gateway.slots.slot(slot)[: len(body)] = body
    gateway.number += 1
    now = time.monotonic()
    gateway.doorbell.send(InferRing(gateway.number, slot, 0, len(body), None, ROWS, now + left_s, now, TURN).pack())
    return gateway.number


def wait_behind_one(gateway: Gateway, counting: Counting, *rings: Callable[[], int]) -> list[int]:
    """While one request is inside the model these come, and wait together."""
    ring_rows(gateway, 3, [0.0])
    block_until(lambda: bool(counting.sizes))
    return [ring() for ring in rings]


def test_what_waits_runs_together_and_each_gets_its_own_rows(gateway: Gateway, counting: Counting) -> None:
    first, second = wait_behind_one(
        gateway, counting, lambda: ring_rows(gateway, 0, [1.0]), lambda: ring_rows(gateway, 1, [2.0])
    )
    counting.passes.release(2)
    gateway.answer()
    found = {ring.number: (ring, content) for ring, content in (gateway.answer(), gateway.answer())}
    assert counting.sizes == [1, 2]
    assert found[first][1]["outputs"][0]["data"] == [-1.0]
    assert found[second][1]["outputs"][0]["data"] == [-2.0]
    assert [(found[n][0].ran.together, found[n][0].ran.is_first) for n in (first, second)] == [(2, True), (2, False)]


def test_a_request_that_the_model_refuses_costs_its_company_nothing(gateway: Gateway, counting: Counting) -> None:
    counting.refused = 66.0
    good, bad = wait_behind_one(
        gateway, counting, lambda: ring_rows(gateway, 0, [1.0]), lambda: ring_rows(gateway, 1, [66.0])
    )
    counting.passes.release(4)
    found: dict[int, tuple[int, Any]] = {}
    for _ in range(3):
        ring, content = gateway.answer()
        found[ring.number] = (ring.status, content)
    assert found[good][0] == 200
    assert found[good][1]["outputs"][0]["data"] == [-1.0]
    assert found[bad][0] == 400
    assert counting.sizes == [1, 2, 1, 1], "together once, then each alone"


def test_who_is_over_time_in_company_is_told_at_once_and_the_others_go_on(
    gateway: Gateway, counting: Counting, virtual_clock
) -> None:
    hasty, patient = wait_behind_one(
        gateway, counting, lambda: ring_rows(gateway, 0, [1.0], left_s=0.5), lambda: ring_rows(gateway, 1, [2.0])
    )
    counting.passes.release()
    gateway.answer()
    block_until(lambda: counting.sizes == [1, 2])
    virtual_clock.advance(0.5)
    ring, _ = gateway.answer()
    assert (ring.number, ring.status) == (hasty, 504)
    assert gateway.slots.running() == [ROWS]
    gateway.slots.note_running(0, KEY)  # the next request in its slot
    counting.passes.release()
    ring, content = gateway.answer()
    assert (ring.number, ring.status) == (patient, 200)
    assert content["outputs"][0]["data"] == [-2.0]
    assert gateway.slots.running() == [KEY]


def test_when_nobody_of_a_run_waits_any_more_it_stops(gateway: Gateway, counting: Counting) -> None:
    numbers = wait_behind_one(
        gateway, counting, lambda: ring_rows(gateway, 0, [1.0]), lambda: ring_rows(gateway, 1, [2.0])
    )
    counting.passes.release()
    gateway.answer()
    block_until(lambda: counting.sizes == [1, 2])
    for slot, number in enumerate(numbers):
        gateway.slots.cancel(slot, number)
    assert {gateway.answer()[0].status for _ in numbers} == {499}
    block_until(lambda: not gateway.slots.running())


def test_an_idle_session_shrinks_once_after_large_inputs(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    shrunk = threading.Event()
    monkeypatch.setattr(scheduler, "LARGE_BYTES", 0)
    monkeypatch.setattr(scheduler, "TRIM_EVERY_S", 0.01)
    monkeypatch.setattr(ModelSession, "shrink", lambda _: shrunk.set())
    gateway.ring(3)
    assert gateway.answer()[0].status == 200
    block_until(lambda: gateway.runner._trim_at < float("inf"))
    assert not shrunk.is_set()
    virtual_clock.advance(scheduler.IDLE_S)
    block_until(shrunk.is_set)
    assert not gateway.runner._grown
