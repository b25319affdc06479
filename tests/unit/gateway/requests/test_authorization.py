"""Authorization of applications at the gateway."""

import logging
from contextvars import copy_context
from typing import Any

import pytest
from multidict import CIMultiDict

from agent.foundation.errors import Busy, NotFound
from agent.gateway.core.shared_state import SiteState
from agent.gateway.grpc import service
from agent.gateway.grpc.message_classes import METHODS
from agent.gateway.requests import authorization
from agent.gateway.requests.authorization import ANYONE, READ_MODEL, RUN_MODEL, Authorizer
from agent.logic.routing.site_eligibility import resolve
from agent.logic.routing.view import View
from agent.logic.serving.error_responses import ScopeLacking, TokenOutsideResidency, Unauthenticated, status_of
from agent.logic.serving.token_authentication import TokenAuthenticator, mint
from agent.wire.gateway_control_messages import ApplicationToken
from agent.wire.gateway_settings import GatewayLimits
from tests.gateway_routes import ROUTES
from tests.unit.logic.routing.test_routing_site_eligibility import VIEW

TOKEN, HASH = mint(b"s" * 32)
GIVEN = [f"Bearer {TOKEN}"]


def state(*, is_required: bool) -> SiteState:
    made = SiteState(GatewayLimits(is_token_required=is_required))
    shop = ApplicationToken("shop", HASH, ("infer:m",), 0.0)
    made.access = TokenAuthenticator(is_required=is_required, tokens=[shop])
    return made


def test_a_gateway_that_was_told_nothing_demands_a_token() -> None:
    assert Authorizer(SiteState(GatewayLimits())).is_token_required


def test_before_the_tokens_are_known_nobody_is_judged_by_them() -> None:
    strict, easy = (
        Authorizer(SiteState(GatewayLimits(is_token_required=is_required))) for is_required in (True, False)
    )
    for authorizer, given in ((strict, GIVEN), (easy, GIVEN), (strict, [])):
        with pytest.raises(Busy, match="starting"):
            authorizer.authenticate(given, None)
    assert easy.authenticate([], None).name == "local"


def test_who_is_turned_away_is_counted_by_reason_and_logged_once_a_minute(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 100.0
    monkeypatch.setattr(authorization, "monotonic_s", lambda: now)
    site = state(is_required=True)
    authorizer = Authorizer(site)
    with caplog.at_level(logging.WARNING):
        for given in ([], ["Bearer x"], [f"Bearer {mint(bytes(32))[0]}"]):
            with pytest.raises(Unauthenticated):
                authorizer.admit(given, RUN_MODEL.needs({"model": "m"}), "192.0.2.7")
        with pytest.raises(ScopeLacking):
            authorizer.admit(GIVEN, ["read"], "192.0.2.7")
        now = 161.0
        with pytest.raises(Unauthenticated):
            authorizer.admit([], ["read"])
    assert dict(site.metrics.turned_away) == {"missing": 2, "malformed": 1, "unknown": 1, "scope": 1}
    first, second = (record.getMessage() for record in caplog.records)
    assert first.startswith("turned away 1, the last from 192.0.2.7: this site requires")
    assert second.startswith("turned away 4, the last: this site requires")


def test_the_name_of_the_application_is_that_of_its_token() -> None:
    authorizer = Authorizer(state(is_required=True))
    assert authorizer.admit(GIVEN, RUN_MODEL.needs({"model": "m"})) == "shop"
    assert authorizer.admit(GIVEN, READ_MODEL.needs({"model": "m"})) == "shop"
    assert Authorizer(state(is_required=False)).admit([], RUN_MODEL.needs({"model": "n"})) == "local"


@pytest.mark.parametrize(("scopes", "is_named"), [(("infer:M",), False), (("infer:M", "infer:m"), True)])
def test_an_error_names_a_model_in_another_letter_case_only_if_the_token_may_use_it(scopes, is_named) -> None:
    site = state(is_required=True)
    site.access = TokenAuthenticator(is_required=True, tokens=[ApplicationToken("shop", HASH, scopes, 0.0)])

    def ask() -> None:
        Authorizer(site).admit(GIVEN, RUN_MODEL.needs({"model": "M"}))
        resolve(View(VIEW), "M", None)

    with pytest.raises(NotFound) as refused:
        copy_context().run(ask)
    assert ("did you mean 'm'" in str(refused.value)) == is_named


def test_every_operation_says_what_a_token_must_be_for_alike_over_http_and_grpc() -> None:
    over_http = {getattr(route.handler, "func", route.handler).__name__: route.scope for route in ROUTES}
    assert set(METHODS) == set(service._SCOPES)
    alike = {
        "ServerLive": "live",
        "ServerReady": "ready",
        "ServerMetadata": "server_metadata",
        "ModelReady": "model_ready",
        "ModelMetadata": "model_metadata",
        "ModelConfig": "model_config",
        "ModelStatistics": "statistics",
        "ModelInfer": "infer",
        "ModelStreamInfer": "infer",
        "RepositoryIndex": "repository_index",
    }
    for method, handler in alike.items():
        assert service._SCOPES[method] == over_http[handler], method


def test_who_loads_a_model_is_told_by_the_tokens_name() -> None:
    assert authorization.describe_caller("local", "127.0.0.1") == "an application at 127.0.0.1"
    assert authorization.describe_caller("shop", "192.0.2.7") == "the application 'shop' at 192.0.2.7"
    assert authorization.describe_caller("shop", "") == "the application 'shop' at this machine"


async def test_an_open_operation_asks_nobody() -> None:
    async def live(_: Any) -> Any:
        raise AssertionError("nobody is asked")

    assert Authorizer(SiteState(GatewayLimits())).guard(ANYONE, live) is live


@pytest.mark.parametrize("is_required", [True, False])
def test_a_token_for_other_jurisdictions_is_refused_with_that_reason_until_it_expires(is_required):
    site = state(is_required=is_required)
    valid, valid_hash = mint(b"v" * 32)
    expired, expired_hash = mint(b"e" * 32)
    site.access.add_elsewhere(
        ApplicationToken("ward", digest, (), expires_at, is_fleet=True, jurisdictions=("FR",))
        for digest, expires_at in ((valid_hash, 0.0), (expired_hash, 1.0))
    )
    with pytest.raises(TokenOutsideResidency, match="valid only at sites in FR") as refused:
        Authorizer(site).authenticate([f"Bearer {valid}"], None)
    assert status_of(refused.value) == 403
    with pytest.raises(Unauthenticated, match="ended"):
        Authorizer(site).authenticate([f"Bearer {expired}"], None)
    assert site.metrics.turned_away == {"residency": 1, "expired": 1}
    assert [token.name for token in site.access.list_tokens()] == ["shop"]


@pytest.mark.parametrize("header", ["Forwarded", "X-Forwarded-For", "X-Real-IP", "Via"])
def test_a_request_through_a_proxy_needs_a_token_where_local_ones_need_none(header: str) -> None:
    headers, site = CIMultiDict({header: "203.0.113.7"}), state(is_required=False)
    assert Authorizer(site).authenticate([], None, headers).name == "local", 'http_tokens = "never"'
    site.set_limits(GatewayLimits(is_token_required=True))
    authorizer = Authorizer(site)
    assert authorizer.authenticate([], None, CIMultiDict()).name == "local"
    assert authorizer.authenticate(GIVEN, None, headers).name == "shop"
    for given in ([], ["Basic eDp5"]):
        with pytest.raises(Unauthenticated, match="through a proxy"):
            authorizer.authenticate(given, None, headers)
