"""Calls of other models: a script plays the process with the code, another one the model worker."""

import asyncio
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import orjson
import pytest

from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import WorkerLink
from agent.gateway.requests import model_to_model_calls
from agent.gateway.requests.headers import read_routing
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_to_model_calls import CHAIN_MAX, ModelCallServer
from agent.logic.routing.decisions import internal_call_rules
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, InferRing, unpack_ring
from agent.logic.serving.trace_context import Trace
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from tests.unit.gateway.asking import ask
from tests.unit.gateway.code_process_script import CodeProcessScript
from tests.views import show

READER, DET = model_key("reader", "1"), model_key("det", "3")
OTHER = SiteId(b"o" * 32)
METADATA = orjson.dumps({"name": "m", "versions": ["3"], "platform": "python", "inputs": [], "outputs": []}).decode()
VIEW = ViewChange(
    site=SiteId(bytes(32)),
    name="home",
    jurisdiction="DE",
    is_draining=False,
    local=(
        LocalModel(READER, "reader", "1", True, "", ("DE", "FR"), METADATA, 1000),
        LocalModel(DET, "det", "3", True, "", (), METADATA, 1000),
    ),
    known=(KnownModel(READER, "reader", "1", True, ("DE", "FR")), KnownModel(DET, "det", "3", True, ())),
    sites=(),
    blobs=(),
    revoked=(),
)
REMOTE = RemoteSite(
    OTHER, "other", "eu", "edge", "FR", "127.0.0.1", 7412, "alive", False, 1.0, 0.0, (Served(DET, 1000),)
)


class Audit:
    def __init__(self) -> None:
        self.entries: list[tuple[Any, ...]] = []

    async def forward(self, *entry: Any) -> None:
        self.entries.append(entry)

    def outcome(self, *_: Any) -> None:
        pass


class Site:
    """A gateway with a process for ``reader`` and a model worker for ``det``."""

    def __init__(self) -> None:
        self.state, self.audit = SiteState(GatewayLimits()), Audit()
        show(self.state, VIEW)
        self.sent: list[tuple[str, dict[str, str], bytes]] = []
        members = Mock(under_way={}, call=self._other_site)
        self.inference = InferenceHandler(self.state, members, self.audit)
        calls = ModelCallServer(self.state, self.inference, ServerMetadata(self.state, self.inference.forwarding))
        self.code = CodeProcessScript(answer=calls.answer, residency=("DE",))
        self.state.code.attach(self.code.process)
        self.slots = SharedSlots.create(4, 8192)
        ours, self.doorbell = doorbell_pair()
        self.doorbell.setblocking(False)
        self.state.attach(WorkerLink(0, ours, SharedSlots(os.dup(self.slots.fileno()))))
        self.state.hold(0, frozenset({DET}))

    def loaded(self) -> None:
        self.state.hold(1000, frozenset({READER}))

    def ask(self, *, left_s: float = 5, depth: int = 0, **headers: str) -> "asyncio.Task[Any]":
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        request = InferenceRequest(
            "r1",
            read_routing(self.state, "reader", None, given, None, "camera"),
            None,
            b"{}",
            time.monotonic() + left_s,
            application="camera",
            tenant="camera",
            priority=Priority.HIGH,
            trace=Trace("a" * 32, "b" * 16, 1, ""),
            depth=depth,
        )

        async def answer() -> InferenceResponse:
            with self.inference.recorder.request("r1", "camera") as outcome:
                outcome.model = request.model
                response = await self.inference.answer(request, outcome)
                outcome.answered(response)
                return response

        return asyncio.create_task(answer())

    async def det(self) -> InferRing:
        """Return the next request that reaches the model worker."""
        async with asyncio.timeout(5):
            packet = await asyncio.get_running_loop().sock_recv(self.doorbell, RING_BYTES_MAX)
        ring = unpack_ring(packet)
        assert isinstance(ring, InferRing)
        return ring

    def answer_det(self, ring: InferRing, body: bytes, status: int = 200) -> None:
        self.slots.slot(ring.slot)[: len(body)] = body
        self.doorbell.send(AnswerRing(ring.number, ring.slot, status, 2, len(body)).pack())

    async def _other_site(self, *call: Any, before_sending: Any, **options: Any) -> PeerResponse:
        await before_sending(None)
        self.sent.append((call[2], options["headers"], options["body"]))
        return PeerResponse(200, {}, b"{}")

    def close(self) -> None:
        self.state.detach(0)
        self.code.close()
        self.doorbell.close()
        self.slots.close()


@pytest.fixture
async def site() -> Iterator[Site]:
    made = Site()
    yield made
    made.close()


async def test_a_call_runs_here_with_the_properties_of_its_request(site: Site) -> None:
    site.loaded()
    asked = site.ask()
    request = await site.code.heard()
    site.code.call("det", b"{}tensor")
    ring = await site.det()
    assert bytes(site.slots.slot(ring.slot)[ring.offset :][: ring.body_bytes]) == b"{}tensor"
    assert (ring.key, ring.turn.priority, ring.deadline) == (DET, Priority.HIGH, request.deadline)
    assert ring.turn.cache_salt == site.state.tenants.make_salt("camera")
    site.answer_det(ring, b"{}found")
    assert await site.code.called() == (200, b"{}found")
    site.code.answer(request, b"text")
    assert (await asked).body == b"text"
    metrics = site.state.metrics
    assert (metrics.requests, metrics.of_application("camera").requests) == (1, 1)
    assert 'atoll_queue_seconds_count{application="camera",priority="high"} 1' in (
        "".join(site.state.queue_metrics.render()).splitlines()
    )
    assert (metrics.of("reader", "1").success, metrics.of("det", "3").success) == (1, 1)


async def test_what_calls_run_and_wait_does_not_make_the_site_look_busy(site: Site) -> None:
    site.loaded()
    asked = site.ask()
    request = await site.code.heard()
    assert site.state.admission.in_flight == 0
    assert site.state.queue(READER)[0].in_flight == 1
    assert site.state.runners == site.state.queue(DET)[1] == 1
    assert site.state.slots == 4
    assert 'worker="1000"' not in site.state.render_workers()
    site.code.answer(request)
    await asked
    assert site.state.answer_us[READER] == 2000


async def test_a_call_goes_only_where_its_request_and_the_code_may(site: Site) -> None:
    """The request may be answered in DE, FR and AT, the code in DE and FR, and ``det`` is elsewhere."""
    site.loaded()
    places = Policy("policy", "near", ("FR", "AT"), ("det",), ("DE",), ("camera",))
    view = replace(VIEW, local=VIEW.local[:1], sites=(REMOTE,), policies=(places,))
    show(site.state, view)
    asked = site.ask(Atoll_Residency="DE,FR,AT")
    request = await site.code.heard()
    site.code.call("det:3", b"{}")
    assert await site.code.called() == (200, b"{}")
    ((path, headers, body),) = site.sent
    assert (path, body) == ("/v2/models/det/versions/3/infer", b"{}")
    assert headers["Atoll-Residency"] == "FR"
    assert headers["Atoll-Call-Depth"] == "1"
    assert headers["traceparent"].startswith(f"00-{'a' * 32}-")
    ((request_id, model, receiver, label, size, trace, _),) = site.audit.entries
    assert (request_id, model.name, receiver, label) == ("r1.1", "det", OTHER, ("FR",))
    assert (size, trace) == (2, "a" * 32)
    show(site.state, replace(view, sites=(replace(REMOTE, jurisdiction="AT"),)))
    site.code.call("det", b"{}")
    status, text = await site.code.called()
    assert (status, len(site.sent)) == (403, 1)
    assert b"only in DE, FR" in text
    site.code.answer(request)
    await asked


async def test_calls_may_be_larger_than_requests_and_answers_of_clients(site: Site, monkeypatch) -> None:
    """As long as they run here."""
    site.loaded()
    site.state.limits = GatewayLimits(request_bytes_max=10)
    show(site.state, replace(VIEW, sites=(REMOTE,)))
    monkeypatch.setattr("agent.logic.routing.decisions.site_rules.is_faster_elsewhere", lambda *_: True)
    asked = site.ask()
    request = await site.code.heard()
    site.code.call("det", b"{}" + bytes(20))
    site.answer_det(await site.det(), b"{}" + bytes(30))
    assert await site.code.called() == (200, b"{}" + bytes(30))
    site.code.answer(request, bytes(11))
    with pytest.raises(AtollError, match="11 bytes is too large; the limit is 10 bytes"):
        await asked
    assert site.sent == []


async def test_calls_end_with_their_request(site: Site) -> None:
    site.loaded()
    asked = site.ask()
    request = await site.code.heard()
    site.code.call("det", b"{}")
    ring = await site.det()
    asked.cancel()
    status, text = await site.code.called()
    assert (status, site.slots.is_cancelled(ring.slot, ring.number)) == (499, True)
    assert b"has ended" in text
    site.code.call("det", b"{}")
    assert (await site.code.called())[0] == 403, "nobody waits for the answer"
    site.code.answer(request)


async def test_calls_end_with_their_process(site: Site) -> None:
    site.loaded()
    asked = site.ask()
    await site.code.heard()
    site.code.call("det", b"{}")
    ring = await site.det()
    site.code.end()
    site.state.detach(1000)
    with pytest.raises(Exception, match="ended its process"):
        await asked
    assert site.slots.is_cancelled(ring.slot, ring.number)


async def test_a_chain_of_models_is_limited(site: Site) -> None:
    site.loaded()
    asked = site.ask(depth=CHAIN_MAX - 1)
    request = await site.code.heard()
    site.code.call("det", b"{}")
    status, text = await site.code.called()
    assert status == 400
    assert b"chain of 5 models" in text
    site.code.answer(request)
    await asked
    asked = site.ask()
    request = await site.code.heard()
    site.code.call("reader", b"{}")
    status, text = await site.code.called()
    assert status == 400
    assert b"calls its own model" in text
    site.code.answer(request)
    await asked


async def test_code_that_is_loaded_calls_for_the_operator_and_waits_for_models(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(internal_call_rules, "CALL_EVERY_S", 0.01)
    show(site.state, replace(VIEW, local=()))
    site.code.call("det", b"{}")
    await asyncio.sleep(0.02)
    show(site.state, VIEW)
    ring = await site.det()
    assert ring.turn.priority is Priority.NORMAL
    site.answer_det(ring, b"{}")
    assert await site.code.called() == (200, b"{}")
    show(site.state, replace(VIEW, jurisdiction="FR"))  # the version may run in DE only
    site.code.call("det", b"{}")
    assert (await site.code.called())[0] == 403


async def test_code_that_is_loaded_gets_the_last_error_when_its_time_is_up(site, monkeypatch):
    monkeypatch.setattr(internal_call_rules, "CALL_EVERY_S", 0.01)
    monkeypatch.setattr(model_to_model_calls, "LOADING_S", 0.1)
    show(site.state, replace(VIEW, local=()))
    site.code.call("det", b"{}")
    status, text = await site.code.called()
    assert (status, b"det" in text) == (503, True)


@pytest.mark.parametrize(("error", "status"), [(Unreachable("no route"), 503), (DeadlineExceeded("silent"), 504)])
@pytest.mark.parametrize("failures", [0, 2, 3])
async def test_a_lookup_of_metadata_asks_up_to_three_sites_once_each(site, error, status, failures):
    remotes = [replace(REMOTE, site=SiteId(bytes([number]) * 32), name=f"site{number}") for number in range(1, 6)]
    show(site.state, replace(VIEW, local=VIEW.local[:1], sites=tuple(replace(r, jurisdiction="DE") for r in remotes)))
    asked = []

    async def call(remote, *_, before_sending, **__):
        asked.append(remote.name)
        await before_sending(None)
        if len(asked) <= failures:
            raise error
        return PeerResponse(200, {}, METADATA.encode())

    site.inference.forwarding._peers.call = call
    site.loaded()
    answered = site.ask()
    request = await site.code.heard()
    site.code.call("det")
    assert (await site.code.called())[0] == (status if failures == 3 else 200)
    assert len(asked) == len(set(asked)) == min(failures + 1, 3)
    site.code.answer(request, b"text")
    await answered


async def test_a_call_without_a_body_asks_for_the_metadata(site: Site) -> None:
    site.code.call("det")
    status, text = await site.code.called()
    assert (status, orjson.loads(text)["versions"]) == (200, ["3"])
    site.code.call("nobody")
    status, text = await site.code.called()
    assert status == 404
    assert b"unknown model 'nobody'" in text


async def test_a_process_that_calls_nonsense_may_call_no_more(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.loaded()
    site.code.calls_doorbell.send(AnswerRing(1, 0, 200, None, 0).pack())
    async with asyncio.timeout(5):
        loop = asyncio.get_running_loop()
        assert await loop.sock_recv(site.code.calls_doorbell, RING_BYTES_MAX) == b"", "it is closed"
    assert "may call no more" in caplog.text
    asked = site.ask()
    site.code.answer(await site.code.heard(), b"still answers")
    assert (await asked).body == b"still answers"


async def test_infer_refuses_a_model_with_several_answers_and_stream_gives_them(site: Site) -> None:
    site.loaded()
    described = orjson.dumps(orjson.loads(METADATA) | {"parameters": {"streams": "true"}}).decode()
    local = replace(VIEW.local[0], metadata=described)
    show(site.state, replace(VIEW, local=(local,)))
    with pytest.raises(Exception, match="gives several answers"):
        await site.ask()
    request = InferenceRequest(
        "r1", read_routing(site.state, "reader", None, {}, None), None, b"{}", time.monotonic() + 5
    )
    asked = asyncio.create_task(ask(site.inference, request, pieces=(pieces := [])))
    ring = await site.code.heard()
    site.code.answer(ring, b"one", is_last=False)
    await site.code.told_to_continue()
    assert [(piece.body, piece.is_last) for piece in pieces] == [(b"one", False)]
    site.code.answer(ring, b"two")
    assert ((await asked).body, asked.result().is_last, len(pieces)) == (b"two", True, 2)
    assert site.state.queue(READER)[0].in_flight == 0
