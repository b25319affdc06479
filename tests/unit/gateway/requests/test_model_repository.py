"""Load and unload by applications, and the reasons for refusals."""

from typing import Any

import pytest

from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.model_repository import Repository, read_parameters
from agent.wire.gateway_control_messages import KnownModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from tests.views import show

ME = SiteId(b"\1" * 32)


class Control:
    def __init__(self) -> None:
        self.asked: list[tuple[str, str, bool]] = []

    async def repository(self, model: str, who: str, *, is_load: bool) -> None:
        self.asked.append((model, who, is_load))


@pytest.fixture
def control() -> Control:
    return Control()


@pytest.fixture
def repository(control: Control) -> Repository:
    state = SiteState(GatewayLimits())
    known = KnownModel(model_key("m", "1"), "m", "1", True, ())
    show(state, ViewChange(ME, "a", "DE", False, (), (known,), (), (), ()))
    return Repository(state, control)


async def test_a_load_and_an_unload_reach_the_control_process(repository: Repository, control: Control) -> None:
    await repository.load("m", {}, "me")
    await repository.unload("m", {"unload_dependents": True}, "me")
    await repository.unload("m", {}, "me")
    assert control.asked == [("m", "me", True), ("m", "me", False), ("m", "me", False)]


@pytest.mark.parametrize(
    ("parameters", "text"),
    [
        ({"config": '{"backend": "x"}'}, "failed to load 'm'.*signed catalog.*atoll model push"),
        ({"config": '"max_batch_size": 1'}, "failed to load 'm': its config is not JSON"),
        ({"config": '{"max_batch_size": -1}'}, "max_batch_size must be from 1 to"),
        ({"file:1/model.onnx": b"x"}, "a load takes no 'file:1/model.onnx'.*atoll model push"),
        ({"fast": True}, "a load has no parameter 'fast'"),
    ],
)
async def test_a_load_brings_no_model_and_no_other_settings(
    repository: Repository, control: Control, parameters: dict[str, Any], text: str
) -> None:
    with pytest.raises(UsageError, match=text):
        await repository.load("m", parameters, "me")
    assert control.asked == []


async def test_a_load_may_say_what_clients_are_to_send_at_once(repository: Repository) -> None:
    state = repository._state
    await repository.load("m", {"config": '{"max_batch_size": "16"}'}, "me")
    assert state.batch_max == {"m": 16}
    await repository.load("m", {"config": "{}"}, "me")
    assert state.batch_max == {}


@pytest.mark.parametrize("parameters", [{"unload_dependents": 1}, {"config": "{}"}])
async def test_an_unload_has_one_parameter_and_it_is_a_boolean(
    repository: Repository, control: Control, parameters: dict[str, Any]
) -> None:
    with pytest.raises(UsageError):
        await repository.unload("m", parameters, "me")
    assert control.asked == []


async def test_a_model_outside_the_catalog_is_not_found_and_how_to_publish_it_is_said(
    repository: Repository, control: Control
) -> None:
    for ask in (repository.load, repository.unload):
        with pytest.raises(NotFound, match=r"unknown model 'x'.*atoll model push"):
            await ask("x", {}, "me")
    assert control.asked == []


async def test_another_site_may_neither_load_nor_unload(repository: Repository, control: Control) -> None:
    for ask in (repository.load, repository.unload):
        with pytest.raises(Refused, match="at another"):
            await ask("m", {}, "me", SiteId(b"\2" * 32))
    assert control.asked == []


def test_parameters_are_read_from_an_object_or_are_none() -> None:
    assert read_parameters(b"") == {}
    assert read_parameters(b"{}") == {}
    assert read_parameters(b'{"parameters":{"a":1}}') == {"a": 1}
    for body in (b"{", b"[]", b"3", b'{"parameters":[]}', b'{"parameters":null}'):
        with pytest.raises(UsageError):
            read_parameters(body)
