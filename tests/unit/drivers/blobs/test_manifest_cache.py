import pytest

from agent.drivers.blobs import manifest_cache
from agent.logic.distribution.manifest import build

MANIFEST = build([b"data"])


@pytest.mark.parametrize(
    ("limit", "value"), [("MANIFESTS_CACHED_MAX", 2), ("MANIFEST_BYTES_CACHED_MAX", 2 * len(MANIFEST.chunks.entries))]
)
def test_only_the_least_recently_used_manifest_makes_room(monkeypatch, limit, value) -> None:
    monkeypatch.setattr(manifest_cache, limit, value)
    cache = manifest_cache.ManifestCache()
    for digest in (b"gone", b"used", b"used"):
        cache.add(digest, MANIFEST)
    cache.discard(b"gone")
    cache.add(b"idle", MANIFEST)
    assert cache.get(b"used") is MANIFEST
    cache.add(b"new", MANIFEST)
    assert [digest for digest in (b"gone", b"used", b"idle", b"new") if cache.get(digest)] == [b"used", b"new"]
