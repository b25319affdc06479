"""``atoll blobs``: what a site keeps, and why."""

import argparse
import contextlib

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, size, span
from agent.foundation.errors import NotFound
from agent.wire.answers.blobs import Blob, BlobList, CollectedBlobs, VerifiedBlob

DIGEST_CHARS_SHOWN = 16
VERIFY_TIMEOUT_S = 3600.0
"""Time to read the largest blob: 16 GiB at 5 MB/s."""
NAMES_SHOWN_MAX = 4
"""Names shown for each blob; ``--json`` has all."""


def show(args: argparse.Namespace) -> int:
    """Print every blob that is here, why it is kept, and how much room there is."""
    answer = BlobList.read(admin_client(args).get("/1/blobs"))
    if args.json:
        print_json(answer)
        return 0
    rows = sorted(answer.blobs, key=lambda row: -row.bytes)
    print_table(
        ("digest", "size", "state", "use", "why", "residency"),
        [
            (row.digest[:DIGEST_CHARS_SHOWN], size(row.bytes), row.state, row.standing, _why(row), row.residency)
            for row in rows
        ],
        nothing="No blobs here.",
    )
    bound = f" of {size(answer.bytes_max)}" if answer.bytes_max else ""
    print(
        f"{len(rows)} blobs take {size(answer.used_bytes)}{bound}; {size(answer.free_bytes)} of the"
        f" disk are free, {size(answer.reserve_bytes)} stay in reserve"
    )
    return 0


def collect(args: argparse.Namespace) -> int:
    """Delete blobs that nothing refers to now."""
    removed = CollectedBlobs.read(admin_client(args).post("/1/blobs/collect", {})).removed
    if args.json:
        print_json({"removed": removed})
    elif removed:
        print(f"deleted {len(removed)} blobs: {', '.join(digest[:DIGEST_CHARS_SHOWN] for digest in removed)}")
    else:
        print("nothing to delete: every blob here is needed")
    return 0


def verify(args: argparse.Namespace) -> int:
    """Compare every blob with its digest; 1 if one was damaged."""
    client = admin_client(args)
    rows = [row for row in BlobList.read(client.get("/1/blobs")).blobs if row.state == "whole"]
    damaged = []
    for row in rows:
        with contextlib.suppress(NotFound):  # it has gone meanwhile
            given = {"digest": row.digest}
            if not VerifiedBlob.read(client.post("/1/blobs/verify", given, timeout_s=VERIFY_TIMEOUT_S)).is_sound:
                damaged.append(row)
    if args.json:
        print_json({"verified": len(rows), "damaged": [row.digest for row in damaged]})
        return 1 if damaged else 0
    for row in damaged:
        print(f"{row.digest[:DIGEST_CHARS_SHOWN]} is damaged: {_why(row)}")
    total = size(sum(row.bytes for row in rows))
    print(f"{len(rows)} blobs ({total}) were read, {len(damaged)} of them are damaged")
    if damaged:
        print("they are being fetched again from other sites; atoll status shows the progress")
        print("check this disk: smartctl -a, dmesg")
    return 1 if damaged else 0


def _why(row: Blob) -> str:
    names = [clean(name) for name in row.names]
    more = [f"and {len(names) - NAMES_SHOWN_MAX} more"] if len(names) > NAMES_SHOWN_MAX else []
    text = "; ".join([*names[:NAMES_SHOWN_MAX], *more]) or "nothing refers to it"
    return text if row.goes_in_s is None else f"{text}; deleted in {span(row.goes_in_s)}"
