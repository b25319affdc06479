"""A feature comes after those that it requires."""

import pytest

from agent import features
from agent.drivers.system.feature_registry import list_features
from agent.features.demo import manifest
from agent.foundation.feature_manifest import Manifest


@pytest.fixture
def list_with(monkeypatch):
    """Return the names of the features in this list, if the demo requires the alerts."""
    monkeypatch.setattr(manifest, "MANIFEST", Manifest(requires=("alerts",)))

    def listed(*names):
        monkeypatch.setattr(features, "NAMES", names)
        return [feature.name for feature in list_features.__wrapped__()]

    return listed


def test_features_keep_the_order_of_the_list(list_with):
    assert list_with("web_ui", "alerts", "demo") == ["web_ui", "alerts", "demo"]


@pytest.mark.parametrize("names", [("demo",), ("demo", "alerts")])
def test_a_requirement_that_is_absent_or_later_is_refused(list_with, names):
    with pytest.raises(AssertionError, match="demo requires alerts, which must come before it"):
        list_with(*names)
