"""The settings that the learning worker gets."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from agent.features.learning.daemon import supervisor
from agent.wire.catalog_documents import ModelVersion


class Version(SimpleNamespace):
    upstream_name = ModelVersion.upstream_name


def test_samples_are_barred_from_the_models_of_public_upstreams(monkeypatch):
    monkeypatch.setattr(supervisor, "follow_comparisons", lambda *_: ())
    learning = MagicMock()
    learning._core.settings.upstreams = {"cloud": SimpleNamespace(public=True), "rack": SimpleNamespace(public=False)}
    versions = [Version(name="far", upstream="cloud/big"), Version(name="near", upstream="rack/big")]
    learning._core.site.catalog.of_kind.return_value = versions
    assert supervisor.LearningSupervisor._settings(learning).outside == ("far",)
