"""Applications' tokens on their way from the admin API to the disk and the gateway."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from agent.config.sections.network import ListenSection
from agent.daemon.core.findings import Finding
from agent.daemon.health.status import reasons_of
from agent.daemon.models.application_tokens import AdminApplications
from agent.drivers.database.store import Store
from agent.foundation.errors import StoreFault, UsageError
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.orphans import Orphans
from agent.logic.serving.token_authentication import TokenAuthenticator, mint
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Document, Scope, Stamp
from agent.wire.documents.application import ApplicationEntry, EntryToken
from agent.wire.documents.kinds import BODIES

LOCAL, OPEN = ListenSection(), ListenSection(http_host="0.0.0.0")


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    opened = await Store.open(tmp_path / "atoll.db")
    yield opened
    await opened.close()


async def admin_of(store: Store, listen: ListenSection = LOCAL) -> AdminApplications:
    admin = await AdminApplications.open(store, listen)

    async def tell() -> bool:
        return True

    admin.tell = tell
    return admin


async def test_a_token_works_at_once_and_after_a_restart_until_it_is_revoked(store: Store) -> None:
    admin = await admin_of(store)
    made = await admin.create("shop", ("infer:m", "read"), 0.0)
    token = made.pop("token")
    assert (made["state"], made["is_in_force"], made["expires_at"]) == ("valid", True, None)
    for tokens in (admin, await admin_of(store)):
        judge = TokenAuthenticator(is_required=True, tokens=tokens.valid())
        assert judge.authenticate([f"Bearer {token}"], 0.0).scopes == frozenset({"infer:m", "read"})
    gone = await admin.revoke("shop")
    assert gone["state"] == "revoked"
    for tokens in (admin, await admin_of(store)):
        assert tokens.valid() == ()
        assert [row["state"] for row in tokens.tokens()] == ["revoked"]


async def test_the_secret_is_neither_on_disk_nor_in_the_list(store: Store, tmp_path: Path) -> None:
    admin = await admin_of(store)
    token = (await admin.create("shop", ("read",), 3600.0))["token"]
    assert token not in str(admin.tokens())
    (row,) = admin.tokens()
    assert row["expires_at"] == row["created_at"] + 3600.0
    await store.close()
    assert token.removeprefix("atoll_").encode() not in (tmp_path / "atoll.db").read_bytes()


async def test_what_the_disk_refuses_does_not_hold(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = await admin_of(store)

    async def full(_: object) -> None:
        raise StoreFault("the disk is full")

    monkeypatch.setattr(store, "commit", full)
    with pytest.raises(StoreFault):
        await admin.create("shop", ("read",), 0.0)
    assert admin.valid() == ()
    assert admin.tokens() == []


async def test_a_name_that_is_taken_is_told(store: Store) -> None:
    admin = await admin_of(store)
    await admin.create("shop", ("read",), 0.0)
    with pytest.raises(UsageError, match="has a valid token"):
        await admin.create("shop", ("read",), 0.0)


async def test_status_and_doctor_say_who_may_use_the_site(store: Store) -> None:
    admin = await admin_of(store)
    assert reasons_of([admin.check()]) == []
    assert admin.check() == Finding("tokens", "ok", "not needed at 127.0.0.1:8000; 0 valid tokens")
    admin = await admin_of(store, OPEN)
    (reason,) = reasons_of([admin.check()])
    assert reason == "applications need a token at 0.0.0.0:8000; there is none: all are refused"
    assert admin.check().severity == "problem"
    assert "atoll app token create" in admin.check().remedy
    await admin.create("shop", ("read",), 0.0)
    assert reasons_of([admin.check()]) == []
    admin = await admin_of(store, ListenSection(http_host="0.0.0.0", http_tokens="never"))
    assert reasons_of([admin.check()]) == [
        'whoever reaches 0.0.0.0:8000 may use this site: [listen] http_tokens = "never"'
    ]


async def test_tokens_of_the_fleet_hold_as_the_catalog_says(store: Store) -> None:
    token, digest = mint(bytes(32))
    scope = Scope("scope", "till", (digest,), ("infer:*",), 0, ("DE",))
    catalog = Catalog()
    claims = SimpleNamespace(claims=SimpleNamespace(jurisdiction="DE"))
    site = SimpleNamespace(catalog=catalog, identity=claims, trust=SimpleNamespace(groups=()))
    site.removed_keys = SimpleNamespace(orphans=Orphans())
    admin = await AdminApplications.open(store, LOCAL, cast("Site", site))
    assert admin.valid() == ()

    def say(body: Scope, wall_ms: int) -> list[str]:
        catalog.merge(Document(Stamp(wall_ms, 0), bytes(32), BODIES.pack(body), bytes(64)), body)
        return [row["state"] for row in admin.tokens() if row["is_fleet"]]

    assert say(scope, 1000) == ["valid"]
    (row,) = admin.tokens()
    assert (row["name"], row["created_at"], row["revoked_at"]) == ("till", 1.0, None)
    judge = TokenAuthenticator(is_required=True, tokens=admin.valid())
    assert judge.authenticate([f"Bearer {token}"], 0.0).name == "till"
    assert say(replace(scope, expires_at_s=5), 2000) == ["ended"]
    assert say(replace(scope, jurisdictions=("FR",)), 3000) == ["elsewhere"]
    valid, _, _, elsewhere, _ = admin.list_admitted()
    assert (valid, [(token.hash, token.scopes) for token in elsewhere]) == ((), [(digest, ())])
    say(replace(scope, jurisdictions=("FR",), is_active=False), 3500)
    assert admin.list_admitted()[3] == (), "a revoked token is unknown everywhere"
    assert say(replace(scope, is_active=False), 4000) == ["revoked"]
    assert admin.valid() == ()

    say(EntryToken("token", "0a", "till", digest, ("infer:*",)), 5000)
    assert catalog.count_tokens() == 1
    assert admin.valid() == (), "its entry has not arrived yet"
    entry = ApplicationEntry("application", "till", models=("scan",))
    assert say(entry, 6000) == ["revoked", "valid"]
    assert admin.valid()[0].models == ("scan",)
    assert say(replace(entry, is_active=False), 7000) == ["revoked", "suspended"]
    assert admin.valid() == ()


async def test_tokens_are_required_from_the_first_one_on_even_if_it_is_revoked(store: Store) -> None:
    admin = await admin_of(store)
    await admin.for_page()
    await admin.for_operator()
    await admin.create("atoll-serve", ("infer:*",), 0.0)
    assert (admin.is_token_required, admin.list_admitted()[-1]) == (False, True)
    await admin.create("shop", ("infer:m",), 0.0)
    assert (admin.is_token_required, admin.list_admitted()[-1]) == (True, False)
    await admin.revoke("shop")
    assert (await admin_of(store)).is_token_required
    assert not (await admin_of(store, ListenSection(http_tokens="never"))).is_token_required


@pytest.mark.parametrize(
    "body",
    [ApplicationEntry("application", "shop", is_active=False), Scope("scope", "till", (), ("read",), 0, ("FR",))],
)
async def test_an_application_anywhere_in_the_cluster_makes_tokens_required(store: Store, body) -> None:
    site = SimpleNamespace(catalog=Catalog(), removed_keys=SimpleNamespace(orphans=Orphans()))
    admin = await AdminApplications.open(store, LOCAL, cast("Site", site))
    assert not admin.is_token_required
    site.catalog.merge(Document(Stamp(1, 0), bytes(32), BODIES.pack(body), bytes(64)), body)
    assert admin.is_token_required


async def test_the_operators_token_counts_as_local_until_a_restart(store: Store) -> None:
    admin = await admin_of(store, OPEN)
    token = await admin.for_operator()
    application = TokenAuthenticator(is_required=True, tokens=admin.valid()).authenticate([f"Bearer {token}"], 0.0)
    assert (application.name, application.scopes, admin.tokens()) == ("local", None, [])
    assert (await admin_of(store)).valid() == ()
