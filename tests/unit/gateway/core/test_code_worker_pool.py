"""The shared queue of the processes that run a model's code, which a script plays."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from agent.foundation.errors import Busy, Unreachable
from agent.gateway.core import code_worker_pool
from agent.gateway.core.code_worker_pool import CodeEnded, CodeWorkerPool
from agent.gateway.core.fair_slots import ServerSlots
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.worker_link import Reply, WorkerChanged, WorkerGone
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.admission import Admission, QueueTooLong
from agent.logic.serving.error_responses import DeadlineExceeded, RequestLost, status_of
from agent.logic.serving.fair_queue import Priority, QueueTurn
from agent.logic.serving.language_interface import UPSTREAM, language_signature
from agent.logic.serving.tenants import Tenants
from agent.wire.gateway_control_messages import KnownModel, LocalModel
from tests.unit.gateway.asking import run_of
from tests.unit.gateway.code_process_script import CodeProcessScript
from tests.unit.virtual_time import until

KEY = b"12345678"
MODEL = RoutingRequest(KnownModel(KEY, "reader", "1", True, ()))


class Rig:
    def __init__(self, servers: Any = None) -> None:
        self.tenants = Tenants(b"")
        self.pool = CodeWorkerPool(KEY, Admission(queue_max_s=1, waiting_max=100, tenants=self.tenants), servers or {})
        self.scripts: list[CodeProcessScript] = []

    def start(self, grace_s: float = 5.0, slots=1) -> CodeProcessScript:
        script = CodeProcessScript(1000 + len(self.scripts), grace_s=grace_s, slots=slots)
        self.scripts.append(script)
        self.pool.add(script.process)
        return script

    def ask(
        self, body: bytes, *, left_s: float = 5, priority: Priority = Priority.NORMAL, application=0, **more: object
    ) -> "asyncio.Task[Reply]":
        deadline = time.monotonic() + left_s
        request = InferenceRequest("r", MODEL, None, body, deadline, priority=priority, **more)
        turn = QueueTurn(application, 1, priority, 1000, is_shared=self.tenants.are_several)
        return asyncio.create_task(self.pool.infer(run_of(request), None, turn))


@pytest.fixture
async def rig() -> Iterator[Rig]:
    made = Rig()
    yield made
    for script in made.scripts:
        script.close()
    if made.pool._restart is not None:
        made.pool._restart.cancel()


async def test_a_request_waits_for_the_first_free_process_not_behind_a_long_one(rig: Rig) -> None:
    slow, quick = rig.start(), rig.start()
    long = rig.ask(b"long")
    taken = await slow.heard()
    others = [rig.ask(b"%d" % number, application=1) for number in range(5)]
    for number, other in enumerate(others):
        ring = await quick.heard()
        assert quick.body(ring) == b"%d" % number
        quick.answer(ring, b"done")
        assert (await other).body == b"done"
    assert not long.done()
    slow.answer(taken, b"at last")
    assert (await long).body == b"at last"


async def test_urgent_requests_and_other_applications_go_first(rig: Rig) -> None:
    script = rig.start()
    first = rig.ask(b"first")
    ring = await script.heard()
    waiting = [rig.ask(b"a"), rig.ask(b"a"), rig.ask(b"b", application=1)]
    waiting.append(rig.ask(b"urgent", priority=Priority.HIGH))
    await asyncio.sleep(0)
    order = []
    for _ in waiting:
        script.answer(ring)
        ring = await script.heard()
        order.append(script.body(ring))
    script.answer(ring)
    await asyncio.gather(first, *waiting)
    assert order[:2] == [b"b", b"urgent"], "the first application has had its turn"


@pytest.mark.parametrize("are_several", [False, True])
async def test_one_application_may_use_all_of_a_few_processes(rig: Rig, are_several) -> None:
    rig.tenants.are_several = are_several
    scripts = [rig.start() for _ in range(3)]
    asked = [rig.ask(b"x") for _ in scripts]
    rings = [await script.heard() for script in scripts]
    for script, ring in zip(scripts, rings, strict=True):
        script.answer(ring)
    await asyncio.gather(*asked)


@pytest.mark.parametrize("reason", ["has a share", "has asked"])
async def test_a_process_stays_free_for_another_application(rig: Rig, reason: str) -> None:
    scripts = [rig.start() for _ in range(3)]
    rig.tenants.are_several = True
    if reason == "has a share":
        rig.tenants.shares = {"voice": 10}
    else:
        earlier = rig.ask(b"earlier", application=1)
        scripts[0].answer(await scripts[0].heard())
        await earlier
    noisy = [rig.ask(b"noisy", priority=priority) for priority in Priority]
    rings = [await script.heard() for script in scripts[:2]]
    other = rig.ask(b"other", application=1)
    rings.append(await scripts[2].heard())
    assert scripts[2].body(rings[2]) == b"other"
    scripts[0].answer(rings[0])
    rings[0] = await scripts[0].heard()
    for script, ring in zip(scripts, rings, strict=True):
        script.answer(ring)
    await asyncio.gather(*noisy, other)


async def test_the_free_process_is_used_again_when_the_other_application_stays_away(rig: Rig, monkeypatch) -> None:
    monkeypatch.setattr(code_worker_pool, "SHARED_S", 0.0)
    rig.tenants.are_several = True
    scripts = [rig.start() for _ in range(2)]
    rig.pool._keep_place_free(is_kept=True)
    asked = [rig.ask(b"x") for _ in scripts]
    rings = [await script.heard() for script in scripts]
    for script, ring in zip(scripts, rings, strict=True):
        script.answer(ring)
    await asyncio.gather(*asked)


async def test_one_in_eight_processes_is_for_urgent_requests(rig: Rig) -> None:
    scripts = [rig.start() for _ in range(8)]
    asked = [rig.ask(b"x") for _ in scripts]
    rings = [await script.heard() for script in scripts[:7]]
    urgent = rig.ask(b"urgent", priority=Priority.HIGH)
    ring = await scripts[7].heard()
    assert scripts[7].body(ring) == b"urgent"
    for script, taken in zip(scripts, (*rings, ring), strict=True):
        script.answer(taken)
    scripts[0].answer(await scripts[0].heard())
    await asyncio.gather(*asked, urgent)


async def test_code_that_does_not_end_at_its_deadline_is_reported_once_and_gets_no_more(rig: Rig) -> None:
    stuck = rig.start(grace_s=0.01)
    asked = rig.ask(b"loop", left_s=0.02)
    ring = await stuck.heard()
    other = rig.start()
    with pytest.raises(DeadlineExceeded):
        await asked
    assert stuck.stuck == [1000]
    stuck.answer(ring)  # it ended after all, but is about to be killed
    for _ in range(2):
        after = rig.ask(b"next")
        other.answer(await other.heard())
        await after
    assert stuck.stuck == [1000]


async def test_a_process_whose_caller_has_gone_is_reported_too(rig: Rig) -> None:
    stuck = rig.start(grace_s=0.01)
    asked = rig.ask(b"loop", left_s=0.02)
    ring = await stuck.heard()
    asked.cancel()
    await until(lambda: stuck.stuck)
    assert stuck.is_cancelled(ring)


async def test_a_process_that_ends_costs_only_its_own_request(rig: Rig) -> None:
    crashing, other = rig.start(), rig.start()
    asked = rig.ask(b"crash")
    await crashing.heard()
    busy = rig.ask(b"busy", application=1)
    taken = await other.heard()
    waiting = rig.ask(b"waits", application=2)
    crashing.end()
    crashing.process.link.set_cause(is_blameless=False)
    with pytest.raises(CodeEnded, match="model 'reader' ended its process") as ended:
        await asked
    assert status_of(ended.value) == 500
    other.answer(taken)
    await busy
    ring = await other.heard()
    assert other.body(ring) == b"waits"
    other.answer(ring)
    await waiting


async def test_a_process_may_end_just_when_a_request_gets_it(rig: Rig) -> None:
    ending = rig.start()
    first = rig.ask(b"first")
    ring = await ending.heard()
    second = rig.ask(b"second")
    await asyncio.sleep(0)
    ending.answer(ring)
    ending.end()
    ending.process.link._read_doorbell()  # the answer, which gives the process to the second request
    ending.process.link._read_doorbell()  # the end, before that request can run
    other = rig.start()
    await first
    with pytest.raises(WorkerChanged):  # so it runs again
        await second
    third = rig.ask(b"third")
    other.answer(await other.heard())
    await third


@pytest.mark.parametrize(("key", "runs_again"), [(None, True), ("k", False)])
async def test_a_request_runs_again_only_if_others_ended_its_process(
    rig: Rig, key: str | None, *, runs_again: bool
) -> None:
    killed = rig.start()
    asked = rig.ask(b"x", idempotency_key=key)
    await killed.heard()
    killed.end()
    killed.process.link.set_cause(is_blameless=True)
    with pytest.raises(WorkerGone if runs_again else RequestLost):
        await asked


async def test_without_a_process_requests_wait_for_the_next_one(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(code_worker_pool, "RESTART_S", 0.05)
    assert not rig.pool.is_up
    with pytest.raises(Unreachable):
        await rig.ask(b"x")
    rig.pool.remove(rig.start().process)
    assert rig.pool.is_up
    asked = rig.ask(b"x")
    await asyncio.sleep(0)
    next_one = rig.start()
    next_one.answer(await next_one.heard(), b"here")
    assert (await asked).body == b"here"
    rig.pool.remove(next_one.process)
    with pytest.raises(Unreachable, match="no process runs"):
        await rig.ask(b"x")
    assert not rig.pool.is_up


async def test_another_site_is_asked_instead_of_waiting_for_the_next_process(rig: Rig) -> None:
    connections = [rig.start() for _ in range(3)]
    request = InferenceRequest("r", MODEL, None, b"x", time.monotonic() + 5)
    # They are of the same process, which has ended and had not begun with the request.
    for connection in connections:
        connection.end()
    turn = QueueTurn(0, 1, Priority.NORMAL, 1000)
    for _ in connections:
        with suppress(WorkerChanged, QueueTooLong):
            await anext(rig.pool.stream(run_of(request), None, turn, is_patient=False))
    with pytest.raises(QueueTooLong, match="no process runs"):
        await anext(rig.pool.stream(run_of(request), None, turn, is_patient=False))


async def test_one_place_for_texts_is_for_other_applications(rig: Rig) -> None:
    scripts = [rig.start() for _ in range(3)]
    metadata = language_signature("smol", "1", ()).metadata().decode()
    rig.pool.describe(LocalModel(KEY, "smol", "1", True, "", (), metadata, 1000))
    long = [rig.ask(b"long") for _ in range(5)]
    rings = [await script.heard() for script in scripts[:2]]
    other = rig.ask(b"other", application=1)
    ring = await scripts[2].heard()
    assert scripts[2].body(ring) == b"other"
    for task in long:
        task.cancel()
    for script, taken in zip(scripts, (*rings, ring), strict=True):
        script.answer(taken)
    await other


async def test_the_expected_time_includes_the_wait_once_all_processes_are_busy(rig: Rig) -> None:
    rig.start()
    assert rig.pool.run_us is None
    rig.pool.admission.seed(KEY, 2000)
    assert (rig.pool.run_us, rig.pool.wait_us) == (2000, 0)
    for _ in range(3):
        rig.pool.admission.admit(KEY, "a", Priority.NORMAL, runners=1, left_s=5)
    assert (rig.pool.run_us, rig.pool.wait_us) == (2000, 6000)


async def test_a_model_that_is_loaded_again_has_no_metadata_for_a_while(rig: Rig) -> None:
    rig.start()
    rig.pool.describe(LocalModel(KEY, "reader", "1", False, "being loaded", (), "", 0))
    assert not rig.pool.is_stream


async def test_code_that_is_at_work_gets_more_time_and_so_do_its_calls(rig: Rig) -> None:
    first, now = rig.start(), time.monotonic()
    request = InferenceRequest("r", MODEL, None, b"x", now + 5, text_until=now + 900, wants_last_only=True)
    turn = QueueTurn(0, 1, Priority.NORMAL, 1000)
    replies = rig.pool.stream(run_of(request), None, turn)
    asked = asyncio.create_task(anext(replies))
    ring = await first.heard()
    assert ring.takes_several
    first.answer(ring, is_last=False)
    assert not (await asked).is_last
    calls = first.process.calls._request
    assert calls is not None
    assert calls.deadline > now + 50
    asked = asyncio.create_task(anext(replies))
    await first.told_to_continue()
    first.process.link.set_cause(is_blameless=True)
    first.end()
    with pytest.raises(WorkerGone):  # it may run again, because the caller has got nothing of the answer yet
        await asked
    await replies.aclose()


async def test_the_models_of_a_server_share_its_places() -> None:
    servers = {"big": ServerSlots()}
    rigs = [Rig(servers), Rig(servers)]
    metadata = language_signature("smol", "1", ((UPSTREAM, "big"),)).metadata().decode()
    for rig in rigs:
        for _ in range(2):
            rig.start()
        rig.pool.describe(LocalModel(KEY, "smol", "1", True, "", (), metadata, 1000))
    assert len(servers["big"]) == 2
    one, other = rigs
    asked = [one.ask(b"a"), other.ask(b"b", application=1), other.ask(b"c", application=2)]
    first, second = await one.scripts[0].heard(), await other.scripts[0].heard()
    await asyncio.sleep(0)
    assert servers["big"].waiting == 1
    one.scripts[0].answer(first)
    third = await other.scripts[1].heard()
    other.scripts[0].answer(second)
    other.scripts[1].answer(third)
    await asyncio.gather(*asked)
    for rig in rigs:
        for script in rig.scripts:
            script.close()
        if rig.pool._restart is not None:
            rig.pool._restart.cancel()


async def test_the_places_of_an_upstream_follow_its_healthy_servers(rig: Rig) -> None:
    metadata = language_signature("smol", "1", ((UPSTREAM, "big"),)).metadata().decode()
    first, second = rig.start(), rig.start()
    rig.pool.describe(LocalModel(KEY, "smol", "1", True, "", (), metadata, 1000))
    places = rig.pool._servers["big"]
    asked = [rig.ask(b"a", application=number) for number in range(3)]
    rings = await first.heard(), await second.heard()
    rig.pool.limit("", 1)
    first.answer(rings[0])
    await asked[0]
    assert (rig.pool.runners, places.waiting) == (1, 1)
    rig.pool.limit("", 2)
    first.answer(await first.heard())
    second.answer(rings[1])
    await asyncio.gather(*asked)
    rig.pool.limit("other servers", 2)
    assert rig.pool._server() is not places


async def test_a_server_has_as_many_places_as_the_worker_that_replaces_another(rig: Rig) -> None:
    metadata = language_signature("smol", "1", ((UPSTREAM, "big"),)).metadata().decode()
    old = [rig.start() for _ in range(4)]
    rig.pool.describe(LocalModel(KEY, "smol", "1", True, "", (), metadata, 1000))
    new = [rig.start() for _ in range(2)]
    for script in old:
        rig.pool.retire(script.process)
    asked = rig.ask(b"a")
    new[0].answer(await new[0].heard())
    await asked
    assert len(rig.pool._servers["big"]) == 2


async def test_a_text_for_which_there_is_no_memory_goes_to_another_site_first(rig: Rig) -> None:
    script = rig.start()
    metadata = language_signature("smol", "1", ()).metadata().decode()
    rig.pool.describe(LocalModel(KEY, "smol", "1", True, "", (), metadata, 1000))
    request = InferenceRequest("r", MODEL, None, b"x", time.monotonic() + 5)
    turn = QueueTurn(0, 1, Priority.NORMAL, 1000)
    with pytest.raises(Busy, match="no memory"):
        await anext(rig.pool.stream(run_of(request), None, turn, is_patient=False))
    script.slots.runners = 1
    held = [rig.start() for _ in range(2)]
    long = [rig.ask(b"long") for _ in held]
    rings = [await worker.heard() for worker in (script, held[0])]
    with pytest.raises(Busy, match="for other applications"):
        await anext(rig.pool.stream(run_of(request), None, turn, is_patient=False))
    for worker, ring in zip((script, held[0]), rings, strict=True):
        worker.answer(ring)
    await asyncio.gather(*long)
    for worker in held:
        worker.end()
    await asyncio.sleep(0.01)
    for has_room, is_patient in ((0, True), (1, False)):
        script.slots.runners = has_room
        asked = asyncio.create_task(anext(rig.pool.stream(run_of(request), None, turn, is_patient=is_patient)))
        script.answer(await script.heard(), b"done")
        assert (await asked).body == b"done"


async def test_a_late_request_keeps_only_its_own_slot_of_a_shared_connection(rig):
    script = rig.start(grace_s=0, slots=2)
    late = rig.ask(b"late", left_s=0.01)
    others = [rig.ask(b"second"), rig.ask(b"third")]
    rings = [await script.heard(), await script.heard()]
    with pytest.raises(DeadlineExceeded):
        await late
    assert (rig.pool.runners, script.stuck, script.process.link.busy) == (2, [], 2)
    script.answer(rings[0], status=504)
    script.answer(await script.heard(), b"3")
    script.answer(rings[1], b"2")
    assert [(await other).body for other in others] == [b"2", b"3"]
    assert not script.process.held


async def test_an_engine_gets_only_as_many_requests_as_it_can_run_now(rig: Rig) -> None:
    script = rig.start(slots=4)
    asked = [rig.ask(b"x", application=number) for number in range(5)]
    rings = [await script.heard() for _ in range(4)]
    rig.pool.add(script.process, 2)
    assert rig.pool.runners == 2
    for ring, task in zip(rings[:2], asked, strict=False):
        script.answer(ring)
        await task
    assert len(script.process.held) == 2, "the fifth waits for the queue of the site"
    rig.pool.add(script.process, 3)
    for ring in (*rings[2:], await script.heard()):
        script.answer(ring)
    await asyncio.gather(*asked)
    assert (rig.pool.runners, len(rig.pool._places._free)) == (3, 3)
