"""``agent.foundation.countries``: country codes, and names that people write instead."""

import pytest

from agent.foundation.countries import countries, folded, meant, named


def test_there_are_as_many_as_in_the_standard() -> None:
    assert len(countries()) == 249
    assert countries()["DE"] == ("DEU", "Germany")
    assert countries()["GB"] == ("GBR", "United Kingdom")


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("Germany", "DE"),
        ("germany", "DE"),
        ("Deutschland", "DE"),
        ("DEU", "DE"),
        ("UK", "GB"),
        ("uk", "GB"),
        ("U.S.A.", "US"),
        ("Cote d'Ivoire", "CI"),
        ("Österreich", "AT"),
        ("zone-a", ""),
        ("EU", ""),
        ("Grmany", ""),
        ("Russia", "RU"),
        ("Russian Federation", "RU"),
        ("Korea", "KR"),
        ("North Korea", "KP"),
        ("Kosovo", ""),
        ("", ""),
    ],
)
def test_names_and_longer_codes_are_known(text: str, code: str) -> None:
    assert named(text) == code


def test_a_mistyped_name_is_recognised_and_a_short_one_is_not_guessed() -> None:
    assert [meant(text) for text in ("Grmany", "Frnce", "Malta", "EU", "XX", "mars")] == ["DE", "FR", "MT", "", "", ""]


def test_case_counts_for_zones_and_not_for_countries() -> None:
    found = [folded(text) for text in ("de", "De", "DE", "eu", "zone-a", "uk")]
    assert found == ["DE", "DE", "DE", "eu", "zone-a", "uk"]


def test_abbreviated_names_are_known():
    assert (named("St-Barthelemy"), named("Wallis & Futuna")) == ("BL", "WF")
