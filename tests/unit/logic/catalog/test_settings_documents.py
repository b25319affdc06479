"""Documents with settings in files, and their attempts."""

import pytest

from agent.foundation.errors import ConfigError
from agent.logic.catalog.deployment_site_matching import SiteProperties
from agent.logic.catalog.settings_documents import (
    attempt_id,
    continued,
    selects_place,
    unmatched,
    unmatched_places,
    with_attempt,
)
from agent.logic.catalog.toml_format import changes, read, write
from agent.wire.residency_matching import Group
from tests.settings_documents import settings


def test_what_get_prints_is_the_same_document() -> None:
    body = settings(
        'labels = ["shop"]\npriority = -2\nrollout = {healthy_s = 9, waves = [50]}\nstorage = {}\n'
        'datasets."a.b" = {path = "/ä", jobs = ["x"]}\nserving.code.processes = 2',
        name='"all.shops"',
        attempt=0,
    )
    assert list(read(write(body), "get").values()) == [body]
    assert changes(settings("serving.slots = 2"), settings("serving.slots = 3")) == ["serving.slots: 2 -> 3"]


def test_only_a_change_for_sites_is_a_new_attempt() -> None:
    present = settings("serving.slots = 2", attempt=7)
    paused = settings("serving.slots = 2\nrollout = {is_paused = true, healthy_s = 5}", attempt=0)
    assert attempt_id(continued(paused, present, 8)) == attempt_id(present)
    assert continued(settings('serving.slots = 2\ntiers = ["core"]'), present, 8).rollout.attempt == 8
    assert attempt_id(with_attempt(present, 8)) != attempt_id(present)


@pytest.mark.parametrize(
    ("text", "is_selected"),
    [
        ("", True),
        ('sites = ["a", "b"]\ntiers = ["edge"]', True),
        ('jurisdictions = ["EU"]', True),
        ('sites = ["b"]', False),
        ('sites = ["a"]\nregions = ["south"]', False),
        ('tiers = ["core"]', False),
        ('jurisdictions = ["FR"]', False),
    ],
)
def test_a_site_must_match_every_list(text: str, is_selected) -> None:
    place = SiteProperties("a", "north", "edge", "DE")
    assert selects_place(settings(text), place, [Group("EU", ("DE",))]) == is_selected


@pytest.mark.parametrize(
    ("text", "warnings"),
    [
        ("", []),
        ('sites = ["shop-1", "hub"]\njurisdictions = ["EU", "CH"]', []),
        ('sites = ["shop-1", "shop-2"]', ["no site is named 'shop-2'"]),
        ('regions = ["suoth"]', ["no site is in the region 'suoth' (did you mean 'south'?)"]),
        (
            'tiers = ["regional"]\njurisdictions = ["FR"]',
            ["no site has the tier 'regional'", "no site is in the jurisdiction 'FR'"],
        ),
        ('sites = ["hub"]\nregions = ["south"]', ["no site matches all of its lists together"]),
    ],
)
def test_what_no_site_has_is_named(text: str, warnings: list[str]) -> None:
    places = [SiteProperties("shop-1", "south", "edge", "DE"), SiteProperties("hub", "cloud", "core", "CH")]
    assert unmatched_places(settings(text), places, [Group("EU", ("DE", "FR"))]) == warnings


def test_a_long_list_of_future_sites_is_abridged() -> None:
    assert unmatched("abcdefgh", {"a"}) == "'b', 'c', 'd', 'e', 'f' and 2 more"


@pytest.mark.parametrize(
    "text",
    ['label = ["shop"]', "rollout.waves = [50, 5]", f'page.places = ["{"x" * 30_000}"]', "serving.slots = 2026-01-01"],
    ids=range(4),
)
def test_a_mistake_is_an_error_and_never_selects_all_sites(text: str) -> None:
    with pytest.raises(ConfigError, match=r"line \d"):
        settings(text)
