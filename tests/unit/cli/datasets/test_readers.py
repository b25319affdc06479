"""The readers that a push gives its dataset."""

from dataclasses import replace

import pytest

from agent.cli.datasets.readers import choose_readers, name_readers
from tests.unit.logic.site.test_dataset_readers import CORPUS, PUBLISHER


@pytest.mark.parametrize(
    ("given", "earlier", "expected"), [(None, None, ()), (None, ("dana",), ("dana",)), (("eve",), ("dana",), ("eve",))]
)
def test_a_push_names_its_readers_or_keeps_those_that_were_named(given, earlier, expected):
    version = replace(CORPUS, readers=earlier)
    assert choose_readers(given, version, None) == expected
    assert choose_readers(given, version, PUBLISHER) == (*expected, PUBLISHER.owner)


@pytest.mark.parametrize(
    ("readers", "text"),
    [([], "only the admins"), (["a", "b"], "only the admins and a, b"), (["a", "any"], "whoever may submit jobs")],
)
def test_the_readers_are_named(readers, text):
    assert name_readers(readers) == text
