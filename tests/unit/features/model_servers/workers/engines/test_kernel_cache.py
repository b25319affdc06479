"""The cache that copies of a model share."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from agent.features.model_servers.workers.engines.kernel_cache import (
    CACHE_BYTES_MAX,
    hold_cache,
    is_too_large,
    remove_unused_caches,
)


def test_copies_share_it_and_it_is_emptied_only_when_nobody_uses_it(tmp_path: Path) -> None:
    first = hold_cache(tmp_path)
    kernel = tmp_path / "triton/kernel"
    kernel.parent.mkdir()
    kernel.touch()
    os.close(hold_cache(tmp_path))
    os.truncate(kernel, CACHE_BYTES_MAX)
    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(hold_cache, tmp_path)
        wait([second], timeout=0.1)
        was_kept = kernel.exists()
        os.close(first)
        os.close(second.result())
    assert was_kept
    assert not list(tmp_path.iterdir())


def test_a_folder_that_cannot_be_measured_counts_as_too_large(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir(0o300)
    assert is_too_large(tmp_path)
    (tmp_path / "closed").chmod(0o700)
    assert not is_too_large(tmp_path)


def test_old_caches_are_removed_unless_they_are_in_use(tmp_path):
    held = hold_cache(tmp_path / "running")
    for name in ("removed", "recent"):
        (tmp_path / name / "triton").mkdir(parents=True)
    for name in ("removed", "running"):
        os.utime(tmp_path / name, (0, 0))
    remove_unused_caches(tmp_path)
    os.close(held)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["recent", "running"]
