"""Other sites' answers about their downloads."""

from agent.daemon.models.download_rows import mark_upload_limits, read_site_rows
from agent.wire.answers.downloads import SiteDownloads

ROW = {"kind": "model", "name": "m", "version": "1", "bytes": 1, "total_bytes": 9, "waits_for_hours": ""}


def told(site, *rows, **more):
    return {site: read_site_rows(SiteDownloads.read({"downloads": [*rows], **more}), site)}


def test_a_wrong_figure_becomes_unknown_and_a_wrong_row_is_left_out():
    wrong = {"bytes_per_s": "fast", "left_s": -1, "why": 7, "sources": ["a", {}], "saved_bytes": 3}
    found = told("shop", ROW | wrong, ROW | {"bytes": None}, pending=7, upload_bytes_per_s="1")["shop"]
    assert found.downloads == [ROW | {"sources": ["a"], "saved_bytes": 3, "site": "shop"}]
    assert (found.pending, found.upload_bytes_per_s) == ([], 0)


def test_an_upload_limit_is_blamed_only_if_its_receivers_use_it_up():
    hub = told("hub", source_id="h", upload_bytes_per_s=1000)
    half = ROW | {"sources": ["h"], "received_bytes_per_s": 450}
    assert [row.waits_for for row in mark_upload_limits(hub | told("a", half))] == [""]
    rows = mark_upload_limits(hub | told("a", half) | told("b", half) | told("c", half | {"sources": ["h", "x"]}))
    assert [row.why for row in rows] == [*["limited by serving.blob_bytes_per_s at hub"] * 2, ""]
