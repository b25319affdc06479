"""A site says why it cannot load a pipeline."""

import json
import sys

import pytest

from agent.features.pipelines.workers.pipeline import SETTINGS, open_pipeline
from agent.workers.runtime.exceptions import LoadRefused


@pytest.mark.parametrize(
    ("task", "told"),
    [
        ("automatic-speech-recognition", "this site lacks the package av; run `.*audio"),
        ("object-detection", "this site lacks the package pillow; run `.*images"),
        ("mind-reading", "does not have the task 'mind-reading'; upgrade it"),
        ("text-classification", "not that of a pipeline"),
    ],
)
def test_what_a_site_lacks_is_named(monkeypatch: pytest.MonkeyPatch, task: str, told: str) -> None:
    for name in ("images", "recordings", "whisper"):
        monkeypatch.delitem(sys.modules, f"agent.features.pipelines.workers.{name}", raising=False)
    for name in ("av", "PIL"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(LoadRefused, match=told):
        open_pipeline(b"", {SETTINGS: json.dumps({"task": task})}, lambda _: None)
