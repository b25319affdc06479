"""Adapters are routed by their base's speed, queue and health, and prefer a site that has them in memory."""

import json
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.features.language.gateway.prefix_aware_routing import PrefixAwareRouting
from agent.foundation.ids import SiteId
from agent.gateway.core.code_worker_pool import CodeWorkerPool
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.load_reports import ADAPTER_LOAD_HEADER, WAIT_HEADER, load_headers, note_load
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.call_routing import routing_of_call
from agent.logic.routing.decisions.first_site import is_faster_elsewhere
from agent.logic.routing.policy_residency_labels import RequestOrigin
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.admission import Admission
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.request_endings import Ending
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from agent.wire.model_inventory import pace_of, pack_inventory
from tests.views import show

BASE = KnownModel(model_key("base", "1"), "base", "1", True, (), kind_name="vllm")
ADAPTERS = FIRST, SECOND, THIRD = [
    KnownModel(model_key(name, "1"), name, "1", True, (), kind_name="adapter", base_name="base", base_key=BASE.key)
    for name in ("first", "second", "third")
]
STANDARD_US = 768_000
METADATA = language_signature("base", "1", ()).metadata().decode()
HOME = ViewChange(SiteId(bytes(32)), "home", "DE", False, known=(BASE, *ADAPTERS))


def remote(number: int, standard_us: int = STANDARD_US) -> RemoteSite:
    """A site that is the farther away the higher its number is. Its adapters' own times are all alike."""
    served = [Served(BASE.key, standard_us), *(Served(adapter.key, STANDARD_US) for adapter in ADAPTERS)]
    inventory = pack_inventory({entry.key: pace_of(entry) for entry in served})
    site = SiteId(bytes([number]) * 32)
    return RemoteSite(site, f"s{number}", "eu", "edge", "DE", "h", 1, "alive", False, 30.0 * number, 0.0, (), inventory)


def local(model: KnownModel, load_us: int = 0) -> LocalModel:
    ready = LocalModel(model.key, model.name, "1", True, "", (), METADATA, STANDARD_US)
    return replace(ready, base_key=model.base_key, load_us=load_us)


class Site:
    """The gateway of the site "home"."""

    def __init__(self, *remotes: RemoteSite, models: tuple[LocalModel, ...] = ()) -> None:
        self.state = SiteState(GatewayLimits())
        pool = CodeWorkerPool(BASE.key, Admission(queue_max_s=1, waiting_max=9), {})
        self.state.code.pools.update({model.key: pool for model in models})
        show(self.state, replace(HOME, sites=remotes, local=models))
        self.texts = PrefixAwareRouting(self.state)

    def read(self, model: KnownModel, prompt: str = "Hello"):
        body = json.dumps({"inputs": [{"data": [json.dumps({"prompt": prompt, "max_tokens": 10})]}]}).encode()
        request = InferenceRequest("r", RoutingRequest(model), None, body, time.monotonic() + 9)
        text = self.texts.read(request)
        return replace(request, routing=replace(request.routing, text=text.length)), text

    def best(self, model: KnownModel) -> str:
        request, _ = self.read(model)
        return self.state.router.candidates(request.routing, {}, time.monotonic(), None, request.application)[0][0].name

    def hear(self, site: RemoteSite, model: KnownModel, headers: dict[str, str], prompt: str = "Hello") -> None:
        note_load(self.state, site.site, PeerResponse(200, headers, b"", begun_at=time.monotonic()), 0, model.key)
        self.texts.answered(self.read(model, prompt)[1], site.name)

    def end(self, site: RemoteSite, model: KnownModel, ending: Ending) -> None:
        outcome = RequestOutcome(ending=ending, begun_s=time.monotonic())
        attempt = self.state.health.begin(self.read(model)[0], site.site, Mock(earlier=()), outcome)
        self.state.health.end(attempt, outcome)


def test_the_site_with_the_fastest_base_is_found_among_many() -> None:
    slow = [replace(remote(number, 20 * STANDARD_US), rtt_ms=1.0) for number in range(1, 20)]
    assert Site(*slow, remote(20)).best(FIRST) == "s20"


def test_a_wait_for_one_adapter_is_a_wait_for_all() -> None:
    site = Site(remote(1), remote(2))
    assert site.best(SECOND) == "s1"
    site.hear(remote(1), FIRST, {WAIT_HEADER: "5000"})
    assert site.best(SECOND) == site.best(BASE) == "s2"


@pytest.mark.parametrize(("load_ms", "best"), [("0", "s1"), ("800", "s9")])
def test_requests_return_to_the_site_that_has_loaded_their_adapter(load_ms: str, best: str) -> None:
    site = Site(*map(remote, range(1, 10)))
    site.hear(remote(9), FIRST, {ADAPTER_LOAD_HEADER: load_ms})
    assert (site.best(FIRST), site.best(SECOND) == "s9") == (best, False)


def test_a_site_forwards_an_adapter_that_it_would_have_to_load_and_tells_the_time() -> None:
    site = Site(remote(1), models=(local(BASE), local(FIRST, 800_000), local(SECOND)))
    site.state.code.pools[BASE.key].admission = Mock(in_flight=1, wait_s=lambda _: 0.0)
    for model in (FIRST, SECOND):
        site.hear(remote(1), model, {ADAPTER_LOAD_HEADER: "800"})
        request, _ = site.read(model)
        here = replace(site.state.eligibility(request.routing), removed=None)
        assert is_faster_elsewhere(request, here, site.state, time.monotonic()) == (model is FIRST)
    assert load_headers(site.state, "second", "1")[ADAPTER_LOAD_HEADER] == "800"
    site.state.apply(replace(HOME, local=(local(FIRST),)))
    assert load_headers(site.state, "second", "1")[ADAPTER_LOAD_HEADER] == "0"
    assert list(site.state.token_times) == [BASE.key]


def test_a_conversation_is_known_only_with_its_own_adapter() -> None:
    site, prompt = Site(remote(1)), "word " * 200
    site.hear(remote(1), FIRST, {}, prompt)
    assert [bool(site.read(model, prompt)[1].length.known) for model in (FIRST, SECOND, BASE)] == [True, False, False]


def test_a_failure_concerns_all_adapters_only_if_several_have_it() -> None:
    site = Site(remote(1), remote(9))
    for _ in range(5):
        site.end(remote(1), FIRST, Ending.FAILED)
    assert (site.best(FIRST), site.best(THIRD)) == ("s9", "s1")
    for model in (SECOND, FIRST, SECOND):
        site.end(remote(1), model, Ending.FAILED)
    assert site.best(THIRD) == site.best(BASE) == "s9"
    site.end(remote(1), BASE, Ending.ANSWERED)
    assert site.best(THIRD) == "s1"


def test_a_policy_for_the_base_binds_its_adapters() -> None:
    site = Site()
    site.state.apply(replace(HOME, policies=(Policy("policy", "french", ("FR",), ("base",)),)))
    routing = routing_of_call(site.state, "first", RequestOrigin("DE", "shop"), (), is_data=True, stays_here=False)
    assert [bound.label for bound in routing.bounds] == [("FR",)]
