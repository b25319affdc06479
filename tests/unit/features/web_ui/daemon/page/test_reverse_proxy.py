"""Whose identity headers count, and what a badly configured proxy is told."""

import os
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import pytest

from agent.config.field_validators import IS_GROUP_ROLE, page_url, trusted_network
from agent.config.read import _problems_of_page
from agent.config.sections.people import PageSection
from agent.features.web_ui.daemon.page.access import PageAuthentication
from agent.features.web_ui.daemon.page.server import PageServer

TRUSTING = PageSection(
    url="https://Ops.example.org:443/atoll",
    proxies=("127.0.0.0/30",),
    proxy_account=str(os.geteuid()),
    user_header="User",
    groups_header="Groups",
    roles=("staff=viewer", "security=reviewer"),
)
DANA = [("User", "Dána"), ("Groups", "staff, security")]


async def ask(settings, headers, route="GET /session"):
    access = PageAuthentication(os.urandom, dict)
    page = await PageServer.start(access, "127.0.0.1", 0, [], about={}, settings=settings)
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{page.port}") as http:
            return await (await http.request(*route.split(), headers=headers)).json()
    finally:
        await page.close()


async def test_the_highest_role_counts_but_only_if_a_proxy_is_configured() -> None:
    session = await ask(TRUSTING, DANA)
    assert (session["person"], session["role"], session["is_local"]) == ("Dána", "reviewer", False)
    assert await ask(replace(TRUSTING, proxies=()), DANA) == {"signed_in": False}


@pytest.mark.parametrize(
    ("changes", "headers", "told"),
    [
        ({"proxies": ("127.0.0.9",)}, [*DANA, ("X-Forwarded-For", "127.0.0.9")], "[page] proxies"),
        ({"proxy_account": str(os.geteuid() + 1)}, DANA, "[page] proxy_account"),
        ({"proxy_account": ""}, DANA, "[page] proxy_account"),
        ({}, DANA[1:], "[page] user_header"),
        ({}, DANA[:1], "[page] roles"),
        ({}, [DANA[0], ("Groups", "staff\u00a0,guests")], "[page] roles"),
        ({}, [*DANA, ("Groups", "staff")], "more than once"),
    ],
)
async def test_a_refused_account_is_told_why(changes, headers, told) -> None:
    settings = replace(TRUSTING, **changes)
    assert told in str((await ask(settings, headers))["refusal"])
    assert (await ask(settings, headers, "GET /events"))["error"]["what"] == "nobody is signed in"


@pytest.mark.parametrize(
    ("header", "separator", "groups", "role"),
    [
        ("X-authentik-groups", "", "staff|security", "reviewer"),
        ("X-Authentik-Entitlements", "", "staff|guests,security", "viewer"),
        ("X-authentik-groups", "", "staff|security | guests", "viewer"),
        ("X-authentik-groups", "", "staff|CN=ops,DC=org", "admin"),
        ("X-authentik-groups", ",", "staff,security", "reviewer"),
        ("X-Auth-Request-Groups", "", "security, guests", None),
        ("Groups", "", "staff,guests|security", "viewer"),
        ("Groups", "", "staff,guests, security", "viewer"),
        ("Groups", "", r"guests\,security", None),
        ("Groups", ",", "guests, security", None),
        ("Groups", ", ", "staff, guests,security", "viewer"),
        ("Groups", ";", "staff;security", "reviewer"),
    ],
)
async def test_groups_are_split_only_at_the_separator_of_the_proxy(header, separator, groups, role) -> None:
    roles = (*TRUSTING.roles, "CN=ops,DC=org=admin")
    settings = replace(TRUSTING, groups_header=header, groups_separator=separator, roles=roles)
    assert (await ask(settings, [DANA[0], (header, groups)])).get("role") == role


def test_a_role_is_refused_if_its_group_contains_the_separator() -> None:
    page = replace(TRUSTING, roles=("a,b=admin",))
    assert "separates groups" in str([*_problems_of_page(SimpleNamespace(page=page))])
    assert not [*_problems_of_page(SimpleNamespace(page=replace(page, groups_separator="|")))]


async def test_large_session_cookies_and_long_lists_of_groups_are_accepted() -> None:
    cookies = "; ".join(f"_oauth2_proxy_{number}={'x' * 4000}" for number in range(8))
    groups = ",".join(f"{number:036}" for number in range(400))
    assert (await ask(TRUSTING, [DANA[0], ("Groups", f"{groups},staff"), ("Cookie", cookies)]))["role"] == "viewer"


async def test_changes_come_only_from_the_public_address() -> None:
    route, public = "POST /session/challenge", {"Origin": "https://ops.example.org"}
    assert "challenge" in await ask(TRUSTING, public, route)
    assert "[page] url" in (await ask(PageSection(), public, route))["error"]["mend"]
    for origin in ("http://ops.example.org", "https://ops.example.org:444", "https://example.org", ""):
        assert "[page] url" in (await ask(TRUSTING, {"Origin": origin}, route))["error"]["mend"]


async def test_a_proxy_that_keeps_its_sub_path_is_told_so() -> None:
    assert "remove its sub-path" in (await ask(TRUSTING, {}, "GET /atoll/"))["error"]["mend"]


def test_wrong_settings_are_refused() -> None:
    assert all(map(page_url, ("/atoll", "https://a:b@example.org", "https://example.org/a;b")))
    assert all(map(trusted_network, ("0.0.0.0/0", "::/0", "proxy.example.org")))
    assert all(map(IS_GROUP_ROLE, ("=admin", "staff", "staff=admins", "staff =admin")))
