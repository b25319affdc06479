"""Which sites a client outside the sites is told of."""

from dataclasses import replace
from random import Random

import pytest

from agent.logic.routing.public_addresses import NEIGHBOURS, OTHERS_MAX, EntryRules, choose_public_sites
from agent.logic.routing.view import View
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import RemoteSite, ViewChange


def site(number, **changes):
    plain = RemoteSite(number.to_bytes(32), str(number), "r", "edge", "DE", "h", 1, "alive", False, number, 0.0, ())
    return replace(plain, **{"public_url": f"https://s{number}.example", **changes})


def listed(*sites, labels=(), **view):
    change = ViewChange(bytes(32), "here", "DE", False, sites=sites, **view)
    return [
        int(found.name) for found in choose_public_sites(View(change), EntryRules("phone", "chat", labels), Random(0))
    ]


def test_sites_out_of_service_or_without_a_valid_url_are_left_out():
    sites = [site(1), site(2, status="suspect"), site(3, is_draining=True), site(4), site(5, public_url="")]
    assert listed(*sites, site(6, public_url="ftp://s.example"), revoked=(sites[3].site,)) == [1]


@pytest.mark.parametrize(
    ("terms", "expected"),
    [
        ({"origins": ("DE",)}, [1]),
        ({"origins": ("FR",)}, [1]),
        ({"origins": ("US",)}, [1, 2]),
        ({"models": ("other",)}, [1, 2]),
        ({"applications": ("other",)}, [1, 2]),
    ],
)
def test_policies_for_requests_that_enter_here_or_there_hold(terms, expected):
    policy = Policy("policy", "home", answer_in=("DE",), **terms)
    assert listed(site(1), site(2, jurisdiction="FR"), policies=(policy,)) == expected


@pytest.mark.parametrize("count", [*range(OTHERS_MAX, 25), 1000])
def test_a_long_list_keeps_the_neighbours_and_reaches_far(count):
    found = listed(*map(site, range(count, 0, -1)))
    assert len(set(found)) == len(found) == OTHERS_MAX
    assert found[:NEIGHBOURS] == [1, 2, 3, 4, 5]
    assert found[-1] > count / 2


def test_the_only_allowed_site_is_listed_however_far_it_is():
    assert listed(*map(site, range(1, 1000)), site(1000, jurisdiction="FR"), labels=(("FR",),)) == [1000]
