"""A push tries reduced decoding on a bounded sample of the user's photos."""

import pytest

from agent.features.pipelines.cli import sample_photos
from agent.foundation.errors import UsageError


def test_photos_come_from_all_parts_of_a_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(sample_photos, "PHOTOS_MAX", 2)
    for name in ("a/._1.jpg", "a/0.txt", "a/1.JPG", "a/2.jpg", "b/3.jpeg", "b/4.jpg"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert [photo.name for photo in sample_photos.trial_photos(tmp_path)] == ["1.JPG", "3.jpeg"]
    with pytest.raises(UsageError, match="there is no JPEG file at"):
        sample_photos.trial_photos(tmp_path / "missing")
