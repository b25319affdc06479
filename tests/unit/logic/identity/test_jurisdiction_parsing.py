"""``agent.logic.identity.jurisdiction_parsing``: jurisdictions that a new site may have."""

import pytest

from agent.foundation.errors import UsageError
from agent.logic.identity.jurisdiction_parsing import check_labels, parse_jurisdiction, zones_of
from agent.wire.residency_matching import Group

ZONES = zones_of(("de", "plant-7"), (Group("EU", ("DE", "at")),))


def test_codes_are_taken_in_any_case() -> None:
    assert [parse_jurisdiction(text) for text in ("de", "De", "DE", "fr")] == ["DE", "DE", "DE", "FR"]


def test_zones_are_taken_as_the_trust_log_spells_them() -> None:
    assert ZONES == ("de", "plant-7", "EU", "DE", "at")
    assert [parse_jurisdiction(text, ZONES) for text in ("DE", "Plant-7", "eu", "AT")] == ["DE", "plant-7", "EU", "at"]


@pytest.mark.parametrize(
    ("text", "nearest"),
    [("Germany", "DE"), ("UK", "GB"), ("Grmany", "DE"), ("plant7", "plant-7"), ("XX", "atoll trust")],
)
def test_anything_else_is_refused_with_the_nearest(text: str, nearest: str) -> None:
    with pytest.raises(UsageError, match="is not a jurisdiction") as caught:
        parse_jurisdiction(text, ZONES)
    assert nearest in caught.value.mend


def test_a_label_must_not_name_a_country_in_words() -> None:
    check_labels(("de", "DE", "EU", "a-zone-to-be", "plant-7"))
    check_labels(("Germany",), ("Germany",))  # a site of an earlier version is there
    with pytest.raises(UsageError, match="write GB"):
        check_labels(("DE", "UK"))
