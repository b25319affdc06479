"""Labels, jurisdictions and groups; unknown ones are refused."""

import pytest

from agent.wire.residency_matching import Group, covers, is_within, rules_digest, spelled_for

EU = Group("EU", ("DE", "FR"))
EEA = Group("EEA", ("DE", "NO", "EU"))


def test_an_empty_label_allows_any_place_and_an_empty_place_nothing() -> None:
    assert is_within("DE", (), ())
    assert is_within("", (), ())
    assert not is_within("", ("DE",), ())
    assert not is_within("", ("",), (Group("", ("",)),))
    assert not is_within("", ("EU",), (Group("EU", ("",)),))


@pytest.mark.parametrize(
    ("place", "label", "is_allowed"),
    [
        ("DE", ("DE",), True),
        ("DE", ("EU",), True),
        ("US", ("EU",), False),
        ("US", ("EU", "US"), True),
        ("NO", ("EU",), False),
        ("NO", ("EEA",), True),
        ("FR", ("EEA",), False),  # a member that is a group is only its name
        ("EU", ("EU",), True),  # a certificate may say so
        ("EU", ("EEA",), True),
        ("DE", ("eu",), False),
        ("DE", ("ASIA",), False),
        ("de", ("DE",), True),  # a country's code, in any case
        ("DE", ("de",), True),
        ("fr", ("EU",), True),
        ("no", ("EU",), False),
    ],
)
def test_a_group_allows_its_members(place: str, label: tuple[str, ...], *, is_allowed: bool) -> None:
    assert is_within(place, label, (EEA, EU)) is is_allowed
    if place.upper() not in {name.upper() for name in label} and place != "EU" and "US" not in label:
        assert not is_within(place, label, ()), "without the log's groups it allows nothing"


def test_whatever_changes_what_labels_mean_has_another_digest() -> None:
    digests = {
        rules_digest(vocabulary, groups)
        for vocabulary in ((), ("DE",), ("DE", "FR"))
        for groups in ((), (EU,), (EEA, EU), (Group("EU", ("DE",)),))
    }
    assert len(digests) == 12
    assert {len(digest) for digest in digests} == {8}


def test_a_name_covers_itself_in_any_case() -> None:
    assert covers(("DE",), "de", (EU,))
    assert covers(("EU",), "de", (EU,))
    assert not covers(("DE",), "fr", (EU,))


def test_a_site_of_an_earlier_version_is_told_its_place_as_its_certificate_spells_it() -> None:
    assert spelled_for(("DE", "FR"), "de") == ("DE", "FR", "de")
    assert spelled_for(("de",), "DE") == ("de", "DE")
    assert spelled_for(("EU",), "de") == ("EU", "de")
    assert spelled_for(("EU",), "DE") == ("EU",)
    assert spelled_for(("DE",), "DE") == ("DE",)
    assert spelled_for((), "de") == ()
