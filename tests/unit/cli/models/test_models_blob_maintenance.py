"""``agent.cli.models.blob_maintenance``: what a site keeps."""

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def row(**changes: Any) -> dict[str, Any]:
    return {
        "digest": "ab" * 32,
        "bytes": 3 << 20,
        "state": "whole",
        "standing": "wanted",
        "names": ["model m:1, ready here"],
        "residency": ["DE"],
        "goes_in_s": None,
        **changes,
    }


def test_the_list_says_what_is_kept_why_and_how_much_room_there_is(atoll: "Atoll", canned: "CannedSite") -> None:
    assert "No blobs here." in atoll("blobs", "list").out
    nobodys = row(digest="cd" * 32, standing="unnamed", state="partial", bytes=5, names=[], goes_in_s=3000)
    canned.blob_rows = [nobodys, row(names=[f"job j-{n}" for n in range(9)])]
    canned.blob_bytes_max = 10 << 20
    found = atoll("blobs", "list")
    assert found.code == 0
    lines = [" ".join(line.split()) for line in found.out.splitlines()]
    assert any(line.startswith("abababababababab 3.0 MiB whole wanted job j-0;") for line in lines)
    assert any("and 5 more" in line for line in lines)
    assert any("5 B partial unnamed nothing refers to it; deleted in 50 min" in line for line in lines)
    assert lines[-1].startswith("2 blobs take 3.0 MiB of 10.0 MiB; 5.0 GiB of the disk are free")
    assert json.loads(atoll("blobs", "list", "--json").out)["blobs"] == canned.blob_rows


def test_collecting_says_what_went(atoll: "Atoll", canned: "CannedSite") -> None:
    assert "nothing to delete" in atoll("blobs", "collect").out
    canned.blob_rows = [row(standing="unnamed")]
    assert "deleted 1 blobs: abababababababab" in atoll("blobs", "collect").out
    assert json.loads(atoll("blobs", "collect", "--json").out) == {"removed": ["ab" * 32]}
