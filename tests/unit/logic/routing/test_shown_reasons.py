"""What applications and operators read about a model that this site does not serve now."""

from dataclasses import replace

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.availability import first_available
from agent.gateway.requests.headers import read_routing
from agent.gateway.requests.metadata import ServerMetadata
from agent.logic.routing.explain import explain
from agent.wire.gateway_control_messages import BEING_FETCHED, KnownModel, LocalModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits

KEY = model_key("chat", "1")
OWN = KnownModel(KEY, "chat", "1", True, (), kind_name="language")
UPSTREAM = replace(OWN, kind_name="upstream", name_at_upstream="m1")
DETAILS = "the server at 10.1.2.3:8000 has only acme-desk"


def make_state(known, reason=None):
    local = () if reason is None else (LocalModel(KEY, "chat", "1", False, reason, (), "", 0),)
    state = SiteState(GatewayLimits())
    state.apply(ViewChange(bytes(32), "hub", "DE", False, local=local, known=(known,)))
    return state


def read_error(state, application):
    routing = read_routing(state, "chat", None, {}, None, application)
    with pytest.raises(Busy) as unavailable:
        first_available(state, [routing], application, 0.0)
    return f"{state.router.no_site_error(routing, is_worker_up=True)} {unavailable.value}"


@pytest.mark.parametrize(("known", "application"), [(UPSTREAM, "bolt"), (UPSTREAM, "local"), (OWN, "bolt")])
def test_an_error_refers_to_the_models_status_instead_of_quoting_a_failed_load(known, application):
    state = make_state(known, DETAILS)
    error = read_error(state, application)
    assert "10.1.2.3" not in error
    assert "acme" not in error
    assert "atoll model status chat" in error
    assert DETAILS in explain(state.view, "chat", application=application).removed[0].removed.reason


def test_a_client_without_a_token_reads_why_a_model_of_the_site_has_failed():
    assert "bad file" in read_error(make_state(OWN, "bad file"), "local")


def test_an_application_reads_the_stage_of_a_load():
    assert BEING_FETCHED in read_error(make_state(OWN, BEING_FETCHED), "bolt")


def test_an_application_does_not_learn_who_has_unloaded_its_model():
    state = make_state(replace(OWN, unloaded="unloaded by the application 'acme' at 10.1.2.3"))
    assert "acme" not in read_error(state, "bolt")
    assert "was unloaded" in read_error(state, "bolt")


async def test_the_repository_index_has_no_address_of_an_upstream():
    metadata = ServerMetadata(make_state(UPSTREAM, DETAILS), None)
    (row,) = [row async for rows in metadata.repository(is_ready_only=False) for row in rows]
    assert "10.1.2.3" not in row["reason"]
    assert "upstream" in row["reason"]
