"""A download's figures are sums over its files."""

from unittest.mock import Mock

import pytest

from agent.daemon.models.own_downloads import measure_download
from agent.drivers.blobs.fetch_progress import FetchProgress
from agent.wire.answers.site_download import Download


async def measure(running, failure=""):
    """The file "done" has 100 bytes, of which 40 have travelled."""
    ended = {"done": FetchProgress(100, 100, 40, 0, 0, (), saved_bytes=60)}
    blobs = Mock(progress=running.get, last_progress=ended.get, size=lambda name: 100 * (name == "done"))
    row = Download(kind="model", name="m", version="1", bytes=0, total_bytes=1000, waits_for_hours="")
    return await measure_download(row, blobs, ["done", *running], failure)


async def test_files_that_are_done_count_with_those_on_their_way():
    first, second = FetchProgress(50, 400, 50, 10, 10, ("a",)), FetchProgress(50, 500, 10, 30, 6, ("b",), None, 40)
    row = await measure({"first": first, "second": second})
    assert (row.bytes, row.bytes_per_s, row.left_s, row.received_bytes, row.saved_bytes) == (200, 40, 20, 100, 100)
    assert (row.sources, row.waits_for) == (["a", "b"], "")


@pytest.mark.parametrize(
    ("reasons", "failure", "expected"),
    [
        ([], "", "no source"),
        ([], "cannot be fetched: the disk is full", "disk space"),
        (["no source"], "cannot be fetched: refused", "retry"),
        (["no source", "checking"], "cannot be fetched: refused", "checking"),
        ([None], "cannot be fetched: refused", "data"),
    ],
)
async def test_a_download_that_stands_still_says_why_and_has_no_time_left(reasons, failure, expected):
    row = await measure({n: FetchProgress(0, 9, 0, 0, 0, (), why) for n, why in enumerate(reasons)}, failure)
    assert (row.waits_for, row.left_s) == (expected, None)


async def test_a_few_bytes_of_questions_do_not_hide_the_reason():
    row = await measure({"first": FetchProgress(0, 900, 400, 0, 37, ("a",), "no source")})
    assert (row.bytes_per_s, row.waits_for, row.left_s) == (0, "no source", None)
