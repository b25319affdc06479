"""Answers of other sites are checked against their declared types."""

import pytest

from agent.wire.question_types import History, JobAccount, KeyUses, SiteLabels, has_type


@pytest.mark.parametrize(
    ("value", "kind", "is_valid"),
    [
        ({"curve": ""}, History, True),
        ({"curve": "", "is_withheld": True, "of_a_later_release": 1}, History, True),
        ({"curve": "", "is_withheld": 1}, History, False),
        ({}, History, False),
        ({}, JobAccount, True),
        ({"room": None, "spent": 3, "epsilon": 0.5}, JobAccount, True),
        ({"room": "3"}, JobAccount, False),
        ({"spent": True}, JobAccount, False),
        ({"labels": ["a"]}, SiteLabels, True),
        ({"labels": "a"}, SiteLabels, False),
        ({"labels": ["a", None]}, SiteLabels, False),
        ({"used": {"key": 1}}, KeyUses, True),
        ({"used": {"key": 1.5}}, KeyUses, False),
        ([], KeyUses, False),
    ],
)
def test_an_answer_must_have_the_declared_keys_and_may_have_more(value, kind, is_valid):
    assert has_type(value, kind) == is_valid
