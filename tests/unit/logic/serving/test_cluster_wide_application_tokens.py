from dataclasses import replace

import pytest

from agent.logic.serving import cluster_wide_application_tokens
from agent.logic.serving.cluster_wide_application_tokens import list_unenforced, valid_here
from agent.logic.serving.error_responses import ScopeLacking
from agent.logic.serving.token_authentication import Application
from agent.wire.catalog_documents import Scope
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import ApplicationToken
from agent.wire.residency_matching import Group

HASH, OTHER = b"h" * 32, b"o" * 32
SHOP = Scope("scope", "shop", (HASH,), ("infer:m", "read"), 500)


def test_a_scope_lets_its_application_in_until_it_ends() -> None:
    found = valid_here([SHOP], "DE", ())
    assert found == (ApplicationToken("shop", HASH, ("infer:m", "read"), 500.0, is_fleet=True),)
    assert valid_here([replace(SHOP, is_active=False)], "DE", ()) == ()


def test_while_one_token_takes_the_place_of_another_both_hold() -> None:
    both = replace(SHOP, tokens=(HASH, OTHER))
    assert [token.hash for token in valid_here([both], "DE", ())] == [HASH, OTHER]


def test_it_holds_in_its_jurisdictions_only() -> None:
    bound = replace(SHOP, jurisdictions=("EU",))
    assert valid_here([bound], "FR", ()) == ()
    assert len(valid_here([bound], "FR", (Group("EU", ("FR",)),))) == 1


def test_nobody_takes_the_name_of_requests_without_a_token() -> None:
    assert valid_here([replace(SHOP, name="local"), replace(SHOP, name="others")], "DE", ()) == ()


def test_those_beyond_the_bound_let_nobody_in_at_any_site_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_wide_application_tokens, "FLEET_TOKENS_MAX", 2)
    scopes = [replace(SHOP, name=name) for name in ("c", "a", "b")]
    assert [token.name for token in valid_here(scopes, "DE", ())] == ["a", "b"]


@pytest.mark.parametrize(
    "terms", [{"models": ("m",)}, {"residency": ("DE",)}, {"tokens_per_day": 1}, {"is_active": False}]
)
def test_a_restriction_is_unenforced_while_older_sites_accept_a_token(terms):
    entry = ApplicationEntry("application", "shop", share=5)
    assert list_unenforced([entry], [SHOP], 0) == []
    entry = replace(entry, **terms)
    assert list_unenforced([entry], [SHOP], 0) == ["shop"]
    assert list_unenforced([entry], [SHOP], 500) == []
    assert list_unenforced([entry], [replace(SHOP, is_active=False)], 0) == []


def test_a_token_may_run_only_what_both_its_scopes_and_its_entry_allow():
    application = Application("shop", frozenset({"infer:scan-1", "infer:chat", "read"}), ("scan-*",))
    application.require(["infer:scan-1"])
    application.require(["read", "infer:chat"])
    for model, text in (("chat", "may not use the model 'chat'"), ("scan-2", "lacks the scope")):
        with pytest.raises(ScopeLacking, match=text):
            application.require([f"infer:{model}"])
