"""A conversation goes back to the site that has answered it, and its length decides what is faster."""

import json
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.features.language.gateway.prefix_aware_routing import PrefixAwareRouting
from agent.gateway.core.code_worker_pool import CodeWorkerPool
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.decisions.first_site import is_faster_elsewhere
from agent.logic.routing.site_eligibility import RoutingRequest, evaluate_local
from agent.logic.serving.admission import Admission
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.shared_memory_doorbell import NOT_RUN
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from tests.views import show

KEY = model_key("smol", "1")
MODEL = KnownModel(KEY, "smol", "1", True, (), kind_name="language")
STANDARD_US = 256 * 1000 + 128 * 4000
METADATA = language_signature("smol", "1", ()).metadata().decode()


def remote(number: int, *, times_faster: int) -> RemoteSite:
    served = Served(KEY, STANDARD_US // times_faster, False, 1000 // times_faster, 4000 // times_faster)
    return RemoteSite(Mock(), f"s{number}", "eu", "edge", "DE", "127.0.0.1", 7412, "alive", False, 20.0, 0.0, (served,))


LOCAL = LocalModel(KEY, "smol", "1", True, "", (), METADATA, STANDARD_US)
VIEW = ViewChange(bytes(32), "home", "DE", False, (LOCAL,), (MODEL,), (), (), ())


class Site:
    """A site that has the model, as others do."""

    def __init__(self, *remotes: RemoteSite) -> None:
        self.state = SiteState(GatewayLimits())
        self.state.code.pools[KEY] = CodeWorkerPool(KEY, Admission(queue_max_s=1, waiting_max=9), {})
        sites = tuple(replace(remote, site=bytes([number]) * 32) for number, remote in enumerate(remotes, 1))
        show(self.state, replace(VIEW, sites=sites))
        self.texts = PrefixAwareRouting(self.state)

    def ask(self, prompt: str, answered_by: str, model: KnownModel = MODEL) -> str:
        """Return the site that is best for a request, which another one answers."""
        content = json.dumps({"prompt": prompt, "max_tokens": 10})
        body = json.dumps({"inputs": [{"data": [content]}]}).encode()
        request = InferenceRequest("r", RoutingRequest(model), None, body, time.monotonic() + 9)
        text = self.texts.read(request)
        routing = replace(request.routing, text=text.length)
        local = evaluate_local(self.state.view, routing, is_worker_up=True)
        is_away = is_faster_elsewhere(replace(request, routing=routing), local, self.state, time.monotonic())
        self.texts.answered(text, answered_by)
        return self.state.router.candidates(routing, {}, time.monotonic())[0][0].name if is_away else "home"


@pytest.mark.parametrize(("words", "best"), [(1, "home"), (1000, "s2")])
def test_a_long_prompt_goes_to_a_faster_site(words: int, best: str) -> None:
    site = Site(remote(1, times_faster=1), remote(2, times_faster=2))
    assert site.ask("word " * words, "home") == best


@pytest.mark.parametrize("kind", ["gguf", "upstream"])
def test_a_model_server_gets_a_request_before_it_counts_as_slow(kind: str) -> None:
    site, model = Site(remote(1, times_faster=9)), replace(MODEL, kind_name=kind)
    assert site.ask("one " * 1000, "home", model) == "home"
    site.state.code.pools[KEY].measure(Mock(status=200, ran=NOT_RUN), Mock(is_alone=True))
    assert site.ask("two " * 1000, "s1", model) == "s1"


def test_a_conversation_returns_to_where_it_was() -> None:
    site = Site(remote(1, times_faster=1), remote(2, times_faster=2))
    prompt = "word " * 1000
    for answered_by, following in (("s1", "s1"), ("home", "home")):
        site.ask(prompt, answered_by)
        assert site.ask(f"{prompt} and then?", answered_by) == following
        prompt = "another " * 1000
    assert site.ask("a new one " * 1000, "s1") == "s2"
