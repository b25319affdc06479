"""Request headers, and the decision between this site and others."""

import asyncio
import contextlib
import time
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply, WorkerGone
from agent.gateway.requests.headers import read_deadline, read_idempotency_key, read_request_id, read_routing
from agent.gateway.requests.inference import InferenceHandler
from agent.logic.routing.policy_residency_labels import PolicyLabel
from agent.logic.serving.admission import QueueTooLong, Ticket
from agent.logic.serving.error_responses import DeadlineExceeded, RequestLost, status_of
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.logic.serving.token_authentication import TokenAuthenticator
from agent.wire.catalog_documents import Policy
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from tests.unit.gateway.asking import ask
from tests.unit.gateway.code_process_script import CodeProcessScript
from tests.views import show

KEY = model_key("m", "1")
NEXT = model_key("m", "2")
HOME, OTHER = SiteId(bytes(32)), SiteId(b"o" * 32)
VIEW = ViewChange(
    site=HOME,
    name="home",
    jurisdiction="DE",
    is_draining=False,
    local=(LocalModel(KEY, "m", "1", True, "", (), "{}", 1000),),
    known=(KnownModel(KEY, "m", "1", True, ()),),
    sites=(),
    blobs=(),
    revoked=(),
)


REMOTE = RemoteSite(
    OTHER, "other", "eu", "edge", "DE", "127.0.0.1", 7412, "alive", False, 1.0, 0.0, (Served(KEY, 1000),)
)


class NoAudit:
    async def forward(self, *_: object) -> None:
        raise AssertionError("nothing may leave")

    def outcome(self, *_: object) -> None:
        raise AssertionError("nothing has left")


def peers_that(**act: Any) -> Mock:
    """Other sites that answer as ``AsyncMock(**act)`` does, once the audit entry is written."""
    members = Mock(under_way={})
    members.answer = AsyncMock(**act)

    async def call(*arguments: Any, before_sending: Any, **options: Any) -> Any:
        await before_sending(None)
        return await members.answer(*arguments, **options)

    members.call = call
    return members


class NoKeys:
    async def claim(self, key: bytes) -> bool:
        raise AssertionError(key)

    def release(self, key: bytes) -> None:
        raise AssertionError(key)


class Keys(NoKeys):
    async def claim(self, key: bytes) -> bool:
        return len(key) == 16


def handler(state: SiteState, peers: Any, audit: Any, keys: Any) -> InferenceHandler:
    control = Mock(forward=audit.forward, outcome=audit.outcome, claim=keys.claim, release=keys.release)
    return InferenceHandler(state, peers, control)


def alone(state: SiteState, keys: NoKeys) -> InferenceHandler:
    """The handler of a site from which nothing may leave."""
    return handler(state, Mock(under_way={}), NoAudit(), keys)


@pytest.fixture
def state() -> SiteState:
    state = SiteState(GatewayLimits(deadline_max_s=30))
    show(state, VIEW)
    return state


def test_a_changed_residency_of_an_application_binds_its_next_request(state: SiteState) -> None:
    def is_forbidden(application):
        routing = read_routing(state, "m", None, {}, None, application, is_data=True)
        return state.eligibility(routing).removed.ground == "policy"

    assert not is_forbidden("shop")
    entry = ApplicationEntry("application", "shop", residency=("FR",))
    state.set_applications(TokenAuthenticator(is_required=False), {"shop": entry})
    assert is_forbidden("shop")
    assert not is_forbidden("other")


def test_before_the_first_view_the_site_is_starting() -> None:
    state = SiteState(GatewayLimits())
    assert state.why_not_ready == "the site is starting"
    with pytest.raises(Busy, match="starting"):
        read_routing(state, "m", None, {}, None)


def test_readiness_follows_view_and_worker(state: SiteState) -> None:
    assert state.why_not_ready == "the model worker is restarting"
    show(state, replace(VIEW, local=()))
    assert state.why_not_ready == ""
    show(state, replace(VIEW, is_draining=True))
    assert state.why_not_ready == "the site is draining"


def test_a_site_that_was_ready_stays_so_while_its_first_model_loads() -> None:
    loading = replace(VIEW, local=(replace(VIEW.local[0], is_ready=False),))
    state = SiteState(GatewayLimits())
    state.workers[0] = Mock(is_up=True)
    show(state, loading)
    assert state.why_not_ready == "no model is ready", "after a start it waits for its models"
    show(state, replace(VIEW, local=()))
    show(state, loading)
    assert state.why_not_ready == ""


def test_a_site_whose_models_are_at_a_server_that_is_down_is_ready_to_forward() -> None:
    local = replace(VIEW.local[0], is_ready=False)
    known = KnownModel(local.key, "big", "1", True, (), kind_name="upstream", name_at_upstream="llama")
    state = SiteState(GatewayLimits())
    state.workers[0] = Mock(is_up=True)
    show(state, replace(VIEW, local=(local,), known=(known,)))
    assert state.why_not_ready == ""


def test_an_application_cannot_state_hops(state: SiteState) -> None:
    routing = read_routing(state, "m", None, {"Atoll-Hops": "2", "Atoll-Residency": "DE"}, None)
    assert (routing.hops, routing.residency) == (0, ("DE",))


def test_a_members_request_was_passed_on_and_does_not_go_back(state: SiteState) -> None:
    assert read_routing(state, "m", "1", {}, OTHER).hops == 1
    routing = read_routing(state, "m", "1", {"Atoll-Hops": "2"}, OTHER)
    assert routing.hops == 2
    assert routing.excluded == {OTHER}
    with pytest.raises(Refused):
        read_routing(state, "m", "1", {"Atoll-Hops": "3"}, OTHER)
    with pytest.raises(Refused, match="only in FR"):
        read_routing(state, "m", "1", {"Atoll-Residency": "FR"}, OTHER)
    with pytest.raises(UsageError, match="Atoll-Hops"):
        read_routing(state, "m", "1", {"Atoll-Hops": "-1"}, OTHER)
    with pytest.raises(NotFound):
        read_routing(state, "n", None, {}, OTHER)


def test_policies_bind_a_request_where_it_comes_in_and_again_where_it_is_received(state: SiteState) -> None:
    places = Policy("policy", "places", ("FR",), ("m",), ("DE",), ("camera",))
    labelled = Policy("policy", "labelled", (), ("m",), needs_label=True)
    show(state, replace(VIEW, policies=(labelled, places)))
    asked = {"Atoll-Residency": "DE,FR"}
    mine = read_routing(state, "m", None, asked, None, "camera", is_data=True)
    assert mine.bounds == (PolicyLabel("places", ("FR",)),)
    assert read_routing(state, "m", None, asked, None, is_data=True).bounds == ()
    with pytest.raises(Refused, match="policy labelled requires one"):
        read_routing(state, "m", None, {}, None, is_data=True)
    with pytest.raises(Refused, match="policy labelled requires one"):
        read_routing(state, "m", "1", {}, OTHER, is_data=True)
    assert read_routing(state, "m", None, {}, None).bounds == ()  # about the model, not to it
    everyone = replace(places, applications=())
    show(state, replace(VIEW, sites=(REMOTE,), policies=(everyone,)))
    with pytest.raises(Refused, match="policy places lets it be answered only in FR"):
        read_routing(state, "m", "1", {}, OTHER)
    assert read_routing(state, "m", "1", {"Atoll-Hops": "2"}, OTHER).bounds == ()


def test_a_deadline_is_never_extended(state: SiteState) -> None:
    for given, expected in ((None, 30), ("500", 0.5), ("90000", 30), ("0", 0)):
        headers = {} if given is None else {"Atoll-Deadline-Ms": given}
        left = read_deadline(state, headers) - time.monotonic()
        assert left == pytest.approx(expected, abs=0.1)
    for wrong in ("", "-1", "1.5", "soon", "9" * 40):
        with pytest.raises(UsageError, match="Atoll-Deadline-Ms"):
            read_deadline(state, {"Atoll-Deadline-Ms": wrong})


def test_a_request_id_is_kept_if_it_is_harmless() -> None:
    assert read_request_id({"Atoll-Request-Id": "r-1:2"}) == "r-1:2"
    for given in ("", "x" * 65, "a b", "a\nb", "ä"):
        made = read_request_id({"Atoll-Request-Id": given})
        assert made != given
        assert len(made) == 16


async def test_a_version_that_has_given_way_meanwhile_is_answered_by_the_one_in_its_place(state: SiteState) -> None:
    """The view changes while the request's body comes; only who named a version is refused."""
    state.workers = {0: worker(0, ANSWER, ANSWER, models=frozenset({NEXT}))}
    inference = alone(state, Keys())
    routings = {version: read_routing(state, "m", version, {}, None) for version in (None, "1")}
    show(
        state,
        replace(
            VIEW,
            local=(LocalModel(NEXT, "m", "2", True, "", ("DE",), "{}", 1000),),
            known=(KnownModel(KEY, "m", "1", False, ()), KnownModel(NEXT, "m", "2", True, ("DE",))),
        ),
    )
    deadline = time.monotonic() + 1
    asked = InferenceRequest("r", routings[None], None, b"{}", deadline)
    assert (await ask(inference, replace(asked, is_default=True))).status == 200
    with pytest.raises(Unreachable, match="does not serve the model"):
        await ask(inference, asked)
    elsewhere = replace(routings[None], residency=("FR",))
    with pytest.raises(Refused):
        await ask(inference, replace(asked, routing=elsewhere, is_default=True))


async def test_without_other_sites_the_error_says_what_removed_this_one(state: SiteState) -> None:
    inference = alone(state, NoKeys())
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    with pytest.raises(Unreachable, match="home: model worker is restarting"):
        await ask(inference, asked)
    elsewhere = replace(asked, routing=replace(routing, residency=("FR",)))
    with pytest.raises(Refused, match="only in FR"):
        await ask(inference, elsewhere)


async def test_a_site_that_is_too_hot_says_when_to_try_again(state: SiteState) -> None:
    why = "the machine is too hot: 96 °C (the limit is 95 °C)"
    show(state, replace(VIEW, throttled_because=why, refuses_all=True))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    with pytest.raises(Busy, match="home: takes no requests: the machine is too hot: 96") as caught:
        await ask(alone(state, NoKeys()), asked)
    assert caught.value.retry_after_s == 10.0
    assert "too hot" in state.why_not_ready


class Willing:
    def __init__(self) -> None:
        self.outcomes: list[tuple[int, str]] = []

    async def forward(self, *_: object) -> None:
        pass

    def outcome(self, _: str, receiver: SiteId, label: tuple[str, ...], size: int, text: str) -> None:
        assert (receiver, label) == (OTHER, ())
        self.outcomes.append((size, text))


@pytest.mark.parametrize("length", ["\xb2", "-1", "3", "1e0"])
async def test_a_member_that_lies_about_its_answer_has_not_answered(state: SiteState, length: str) -> None:
    headers = {"Inference-Header-Content-Length": length}
    members = peers_that(return_value=PeerResponse(200, headers, b"{}"))
    show(state, replace(VIEW, local=(), sites=(REMOTE,)))
    inference = handler(state, members, Willing(), NoKeys())
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    with pytest.raises(Unreachable, match="site other sent an invalid answer"):
        await ask(inference, asked)


@pytest.mark.parametrize(
    ("act", "outcome"),
    [
        ({"return_value": PeerResponse(200, {}, b"{}")}, (2, "200")),
        ({"return_value": PeerResponse(503, {}, b"full")}, (4, "503")),
        ({"side_effect": Unreachable("it is gone")}, (0, "it is gone")),
        ({"side_effect": asyncio.CancelledError}, (0, "given up")),
    ],
)
async def test_what_becomes_of_a_request_that_left_is_written_down(
    state: SiteState, act: dict[str, Any], outcome: tuple[int, str]
) -> None:
    members, audit = peers_that(**act), Willing()
    show(state, replace(VIEW, local=(), sites=(REMOTE,)))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    with contextlib.suppress(Unreachable, asyncio.CancelledError):
        await ask(handler(state, members, audit, NoKeys()), asked)
    await asyncio.sleep(0)  # it is written down when the response is on its way
    assert audit.outcomes == [outcome]


async def test_what_has_ended_a_worker_of_another_site_is_given_to_no_third(state: SiteState) -> None:
    lost = PeerResponse(503, {"Atoll-Request-Lost": "true"}, b'{"error":"it has stopped"}')
    members = peers_that(return_value=lost)
    third = replace(REMOTE, site=SiteId(b"3" * 32), name="third", rtt_ms=900.0)
    show(state, replace(VIEW, local=(), sites=(REMOTE, third)))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    with pytest.raises(RequestLost, match="site other: it has stopped") as raised:
        await ask(handler(state, members, Willing(), NoKeys()), asked)
    assert status_of(raised.value) == 503
    assert members.answer.await_count == 1


@pytest.mark.parametrize("kind", [{}, {"kind_name": "language"}, {"kind_name": "code"}])
async def test_requests_for_texts_and_code_are_sent_as_long_ones(state: SiteState, kind: dict[str, bool]) -> None:
    members = peers_that(return_value=PeerResponse(200, {}, b"{}"))
    known = (replace(VIEW.known[0], **kind),)
    show(state, replace(VIEW, local=(), known=known, sites=(REMOTE,)))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 50)
    await ask(handler(state, members, Willing(), NoKeys()), asked)
    assert members.answer.await_args.kwargs["is_long"] is bool(kind)


def worker(
    index: int, *answers: Reply | Exception, models: frozenset[bytes] = frozenset({KEY}), is_blameless: bool = True
) -> Any:
    """A link that gives one of ``answers`` after the other."""
    link = Mock(index=index, is_up=True, models=models, busy=index, runners=1, slots=1)
    link.infer = AsyncMock(side_effect=answers)
    link.close = partial(setattr, link, "is_up", False)
    link.is_blameless = AsyncMock(return_value=is_blameless)
    return link


ANSWER = Reply(200, 2, b"{}", RunStats(run_us=1))


async def answered(state: SiteState, once: str | None = None) -> InferenceResponse:
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 5, idempotency_key=once)
    return await ask(alone(state, Keys()), asked)


async def test_what_was_with_a_worker_that_ends_is_run_by_another(state: SiteState) -> None:
    state.workers = {0: worker(0, WorkerGone(was_running=True)), 1: worker(1, ANSWER)}
    assert (await answered(state)).status == 200
    assert state.metrics.rerun == 1


async def test_code_at_another_site_is_told_that_an_answer_is_too_large(state: SiteState) -> None:
    """Its site would break off the answer, and take this one for unreachable."""
    state.limits = GatewayLimits(request_bytes_max=1)
    state.workers = {0: worker(0, ANSWER)}
    routing = replace(read_routing(state, "m", None, {}, None), hops=1)
    asked = InferenceRequest("r", routing, None, b"", time.monotonic() + 50, depth=1)
    with pytest.raises(AtollError, match=r"too large; .* at the site of the code"):
        await ask(alone(state, NoKeys()), asked)


async def test_a_worker_without_the_model_is_not_asked(state: SiteState) -> None:
    state.workers = {0: worker(0, models=frozenset()), 1: worker(1, ANSWER)}
    assert (await answered(state)).status == 200
    del state.workers[1]
    with pytest.raises(Unreachable, match="no model worker has the model now"):
        await answered(state)


async def test_a_request_that_loses_two_workers_is_given_to_no_third(state: SiteState) -> None:
    gone = WorkerGone(was_running=False)
    state.workers = {0: worker(0, gone), 1: worker(1, gone), 2: worker(2, ANSWER)}
    with pytest.raises(RequestLost):
        await answered(state)
    assert state.admission.in_flight == 0


@pytest.mark.parametrize(("was_running", "is_rerun"), [(True, False), (False, True)])
async def test_what_may_have_ended_its_worker_takes_no_other_along_and_what_waited_is_run(
    state: SiteState, *, was_running: bool, is_rerun: bool
) -> None:
    other = worker(1, ANSWER)
    gone = worker(0, WorkerGone(was_running=was_running), is_blameless=False)
    state.workers = {0: gone, 1: other}
    if is_rerun:
        assert (await answered(state)).status == 200
    else:
        with pytest.raises(RequestLost, match="it was running this request"):
            await answered(state)
    assert other.infer.called is is_rerun


async def test_with_an_idempotency_key_what_a_worker_had_begun_is_run_by_no_other(state: SiteState) -> None:
    state.workers = {0: worker(0, WorkerGone(was_running=False)), 1: worker(1, ANSWER)}
    assert (await answered(state, "k")).status == 200
    state.workers = {0: worker(0, WorkerGone(was_running=True)), 1: worker(1, ANSWER)}
    with pytest.raises(RequestLost, match="it was running this request"):
        await answered(state, "k")


@pytest.mark.parametrize(
    ("failure", "error"), [(Unreachable("it is gone"), RequestLost), (NotConnected("it is gone"), Unreachable)]
)
async def test_with_an_idempotency_key_a_site_that_may_have_run_it_is_the_last(
    state: SiteState, failure: Unreachable, error: type[AtollError]
) -> None:
    members = peers_that(side_effect=failure)
    third = replace(REMOTE, site=SiteId(b"3" * 32), name="third", rtt_ms=900.0)
    show(state, replace(VIEW, local=(), sites=(REMOTE, third)))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1, idempotency_key="k")
    claims = Mock(claim=AsyncMock(return_value=True))
    with pytest.raises(error):
        await ask(handler(state, members, Mock(forward=AsyncMock()), claims), asked)
    is_run = error is RequestLost
    assert members.answer.await_count == (1 if is_run else 2)
    assert claims.release.called is not is_run


@pytest.mark.parametrize(("given", "key"), [(None, None), ("a-1", "a-1"), ('"a-1"', "a-1"), ("x" * 128, "x" * 128)])
def test_an_idempotency_key_is_read_plain_or_quoted(given: str | None, key: str | None) -> None:
    assert read_idempotency_key({} if given is None else {"Idempotency-Key": given}) == key


@pytest.mark.parametrize("given", ["", '""', '"', "a b", "ä", "x" * 129, "a\tb"])
def test_what_is_no_idempotency_key_is_refused(given: str) -> None:
    with pytest.raises(UsageError, match="Idempotency-Key is not valid"):
        read_idempotency_key({"Idempotency-Key": given})


async def test_what_the_site_runs_is_counted_for_its_version(state: SiteState) -> None:
    gone = WorkerGone(was_running=True)
    answers = [replace(ANSWER, status=status) for status in (200, 400, 500)]
    state.workers = {0: worker(0, *answers, gone, is_blameless=False)}
    for _ in answers:
        await answered(state)
    with pytest.raises(RequestLost):
        await answered(state)
    counts = state.version_counts[KEY]
    assert (counts.requests, counts.errors) == (3, 2)
    show(state, replace(VIEW, local=()))
    assert state.version_counts == {}


def occupy(state: SiteState, requests: int) -> None:
    """Fill the site with so many requests of two seconds each."""

    def admit() -> Ticket:
        return state.admission.admit(KEY, "x", Priority.NORMAL, runners=1, left_s=60, is_patient=True)

    state.admission.release(admit(), 2_000_000)
    for _ in range(requests):
        admit()


async def test_a_long_queue_is_joined_where_no_other_site_takes_the_request(state: SiteState) -> None:
    """A request may wait as long as its answer still comes in time."""
    state.workers = {0: worker(0, *[ANSWER] * 3)}
    occupy(state, 2)
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 30, tenant="x")
    inference = alone(state, Keys())
    with pytest.raises(Busy, match=r"the limit is 1\.\d\d s"):
        await ask(inference, replace(asked, deadline=time.monotonic() + 3.5))
    assert (await ask(inference, asked)).status == 200
    with pytest.raises(QueueTooLong):  # who passed it on would rather answer it itself
        await ask(inference, replace(asked, is_patient=False))
    assert state.admission.in_flight == 2


async def test_a_site_that_can_answer_itself_asks_others_not_to_let_the_request_wait(state: SiteState) -> None:
    members = peers_that(return_value=PeerResponse(503, {}, b'{"error": "busy"}'))
    show(state, replace(VIEW, sites=(REMOTE,)))
    state.workers = {0: worker(0, ANSWER)}
    occupy(state, 1)
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 30, tenant="x")
    assert (await ask(handler(state, members, Willing(), Keys()), asked)).served_by == "home"
    assert members.answer.await_args.kwargs["headers"]["Atoll-Impatient"] == "true"


async def test_a_text_goes_to_another_site_until_the_models_process_is_connected(state: SiteState) -> None:
    model = replace(VIEW.known[0], kind_name="language")
    show(state, replace(VIEW, known=(model,), sites=(REMOTE,)))
    state.workers = {0: worker(0)}  # of other models
    members = peers_that(return_value=PeerResponse(200, {}, b"{}"))
    inference = handler(state, members, Willing(), NoKeys())
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 1)
    assert (await ask(inference, asked, pieces=[])).served_by == "other"


async def test_a_thousand_requests_wait_for_the_one_process_of_a_model(state: SiteState) -> None:
    script, inference = CodeProcessScript(1000), alone(state, NoKeys())
    show(state, replace(VIEW, local=(replace(VIEW.local[0], metadata=""),)))
    state.code.attach(script.process)
    state.hold(1000, frozenset({KEY}))
    routing = read_routing(state, "m", None, {}, None)
    asked = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 30)
    waiting = asyncio.gather(*(ask(inference, asked) for _ in range(1000)))
    for _ in range(1000):
        script.answer(await script.heard())
    assert {response.status for response in await waiting} == {200}
    script.close()


@pytest.mark.parametrize("is_dedicated", [False, True])
@pytest.mark.parametrize("has_other_site", [False, True])
async def test_a_request_for_an_unloaded_model_waits_only_if_no_other_site_has_it(state, is_dedicated, has_other_site):
    local = replace(VIEW.local[0], metadata="")
    show(state, replace(VIEW, local=(local,), sites=(REMOTE,) * has_other_site))
    state.set_movable({KEY: is_dedicated})
    inference = handler(state, peers_that(return_value=PeerResponse(200, {}, b"{}")), Willing(), NoKeys())
    asked = InferenceRequest("r", read_routing(state, "m", None, {}, None), None, b"{}", time.monotonic() + 1)
    if has_other_site:
        assert (await ask(inference, asked)).served_by == "other"
    else:
        with pytest.raises(DeadlineExceeded):
            await ask(inference, asked)
    assert state.take_demand() == ((KEY, 0, False),), "so that it is loaded again"


@pytest.mark.parametrize(
    ("failure", "changes", "is_answered"),
    [
        (DeadlineExceeded("silent"), {}, True),
        (InferenceResponse(504, b"", None, "other"), {}, True),
        (NotConnected("off"), {"idempotency_key": "k"}, True),
        (DeadlineExceeded("silent"), {"idempotency_key": "k"}, False),
        (NotConnected("off"), {"is_default": False}, False),
    ],
)
async def test_the_old_version_answers_if_the_site_with_the_new_one_fails(state, failure, changes, is_answered):
    known = replace(VIEW.known[0], is_default=False), KnownModel(NEXT, "m", "2", True, ())
    hub = replace(REMOTE, serving=(Served(NEXT, 1000),))
    show(state, replace(VIEW, local=(replace(VIEW.local[0], is_stand_in=True),), known=known, sites=(hub,)))
    state.is_up = lambda _: True
    inference = alone(state, Mock(claim=AsyncMock(return_value=True)))
    inference.forwarding.send = forward = AsyncMock(side_effect=[failure])
    inference.runs.run = run_here = AsyncMock(return_value=InferenceResponse(200, b"", None, "home"))
    routing = read_routing(state, "m", None, {}, None)
    request = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 60, **{"is_default": True} | changes)
    with contextlib.nullcontext() if is_answered else pytest.raises(type(failure)):
        assert (await ask(inference, request)).served_by == "home"
        assert not request.idempotency_key or (await ask(inference, request)).is_replayed
    assert [call.args[0].model.version for call in run_here.await_args_list] == ["1"] * is_answered
    assert forward.await_args_list[0].args[0].model.version == "2"


async def test_an_upstream_at_another_site_refuses_an_idempotency_key_by_name(state):
    model = replace(VIEW.known[0], kind_name="upstream")
    show(state, replace(VIEW, local=(), known=(model,), sites=(REMOTE,)))
    routing = read_routing(state, "m", None, {}, None)
    request = InferenceRequest("r", routing, None, b"{}", time.monotonic() + 9, idempotency_key="once")
    with pytest.raises(UsageError, match="takes no idempotency key"):
        await ask(alone(state, Keys()), request, pieces=[])
