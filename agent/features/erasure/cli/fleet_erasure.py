"""``atoll dataset forget --fleet`` and ``atoll erasure``: one erasure at all sites, and its receipt."""

import argparse
import json
import os
import sys
from pathlib import Path
from typing import Any

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import UPLOAD_TIMEOUT_S
from agent.cli.shared.config_lookup import admin_client, settings
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, print_table, utc
from agent.cli.shared.text_files import create_private, read_text, unwritable
from agent.drivers.system import keystore
from agent.features.erasure.logic.answers import ErasureList, OrderDraft, PlacedOrder, Receipt
from agent.features.erasure.logic.erasure_orders import seal_order
from agent.features.erasure.logic.erasure_receipts import DONE, RECEIPT_BYTES_MAX, verify_receipt
from agent.features.learning.cli import samples
from agent.foundation.errors import AtollError, Malformed, UsageError
from agent.logic.bundles.persons import KEY_CHARS_MAX, written_key
from agent.wire.erasure_messages import Order, Roster
from agent.wire.messagepack_codec import pack, unpack


def forget(args: argparse.Namespace) -> int:
    """Delete the samples that meet all given conditions, or with ``--fleet`` those of one person at all sites."""
    if not args.fleet:
        if args.receipt or args.residency or args.admin_key:
            raise UsageError("--receipt, --residency and --admin-key need --fleet")
        return samples.forget(args)
    if samples.read_conditions(args).keys() - {"person", "similar", "unsearchable"}:
        mend = "give only --person, --similar and --unsearchable, or run it without --fleet"
        raise UsageError("--fleet erases all of one person, so it takes no other condition and no --dry-run", mend=mend)
    return order_erasure(args)


def order_erasure(args: argparse.Namespace) -> int:
    """Seal the person's key for the sites, sign the order, and print the first receipt."""
    key = written_key(args.person)
    if not key:
        raise UsageError(
            "--fleet needs the key of a person", mend=f"give --person KEY, with up to {KEY_CHARS_MAX} characters"
        )
    _require_new(args.receipt)
    officer = load_signer(args)
    client = admin_client(args)
    wanted = {name: getattr(args, name) for name in ("dataset", "residency", "similar", "unsearchable")}
    draft = OrderDraft.read(
        client.post("/1/erasures/draft", wanted | {"officer": officer.public_key().public_bytes_raw().hex()})
    )
    order = unpack(Order, bytes.fromhex(draft.order))
    roster = unpack(Roster, bytes.fromhex(draft.roster))
    sealed = seal_order(order, roster, [*map(bytes.fromhex, draft.recipients)], key, officer, os.urandom)
    placed = PlacedOrder.read(client.post("/1/erasures", {"order": pack(sealed).hex()}, UPLOAD_TIMEOUT_S))
    print(f"Ordered. To get its receipt again: atoll erasure receipt {placed.erasure}", file=sys.stderr)
    if len(roster.sites) > 1 and not placed.kept_at:
        print("atoll: WARNING: no other site has the order yet, so it would be lost with this one", file=sys.stderr)
    return _fetch_receipt(args, placed.erasure, args.receipt, wants_retry=False)


def show_receipt(args: argparse.Namespace) -> int:
    """Ask the sites that are not done, and print a new receipt."""
    if not (args.erasure.isascii() and args.erasure.isalnum()):
        raise UsageError("this is not the id of an erasure", mend="atoll erasure list shows the ids")
    _require_new(args.out)
    return _fetch_receipt(args, args.erasure.lower(), args.out, wants_retry=True)


def list_erasures(args: argparse.Namespace) -> int:
    """Print the fleet's orders with this site's part in each."""
    found = ErasureList.read(admin_client(args).get("/1/erasures"))
    if args.json:
        print_json(found)
        return 0
    rows = [
        (row.erasure, utc(row.ordered_at), row.officer[:8], row.dataset, row.state or "-", row.reason)
        for row in found.erasures
    ]
    columns = ("erasure", "ordered", "officer", "dataset", "at this site", "reason")
    print_table(columns, rows, nothing="This site knows of no erasure for the cluster.")
    return 0


def verify(args: argparse.Namespace) -> int:
    """Check a receipt without an agent or a network."""
    try:
        cluster = args.cluster or keystore.load(settings(args).identity_dir).cluster
    except AtollError:
        raise UsageError(
            "the cluster of the receipt is not known",
            why="this machine is not a site, so it has no cluster id to check the receipt against",
            mend="give the id with --cluster; atoll status --json shows it at any site",
        ) from None
    try:
        decoded: Any = json.loads(read_text(args.file, RECEIPT_BYTES_MAX))
    except (ValueError, RecursionError):
        raise Malformed(f"{args.file} is no receipt of an erasure", why="it is not JSON") from None
    verify_receipt(decoded, cluster)
    receipt = Receipt.read(decoded)
    if args.json:
        print_json(receipt)
    else:
        print(f"The receipt is genuine. {receipt.issued_by} issued it at {utc(receipt.issued_at)}.")
        _print_receipt(receipt)
    return 0


def _require_new(path: Path | None) -> None:
    if path and (path.exists() or not path.parent.is_dir()):
        raise UsageError(f"the receipt cannot be written to {path}", mend="name a new file in a directory that exists")


def _fetch_receipt(args: argparse.Namespace, erasure: str, path: Path | None, *, wants_retry: bool) -> int:
    body = {"wait_s": args.wait, "wants_retry": wants_retry}
    receipt = Receipt.read(
        admin_client(args).post(f"/1/erasures/{erasure}/receipt", body, args.wait + UPLOAD_TIMEOUT_S)
    )
    if args.json:
        print_json(receipt)
    else:
        _print_receipt(receipt)
    if path:
        try:
            with create_private(path) as file:
                file.write(json.dumps(receipt, indent=2).encode() + b"\n")
        except OSError as error:
            raise unwritable(path, error) from None
    return 0 if receipt.is_complete and receipt.was_found else 1


def _print_receipt(receipt: Receipt) -> None:
    print(f"Erasure {receipt.erasure}, ordered at {utc(receipt.ordered_at)} with the key {receipt.officer[:8]}")
    groups: dict[tuple[str, str], list[str]] = {}
    for row in receipt.sites:
        groups.setdefault((row.state, row.reason), []).append(row.site)
    for (state, reason), names in sorted(groups.items()):
        shown = abridged(names, ROWS_MAX) if state == DONE else ", ".join(names)
        print(f"  {state:<16} {clean(shown)}" + (reason and f": {clean(reason)}"))
    if receipt.waiting:
        print("NOT COMPLETE: some sites are waiting. One that is off catches up by itself.")
    elif not receipt.done:
        print("NOT COMPLETE: no site takes part. Each consents in its own [erasure]; see docs/compliance/erasure.md.")
    elif not receipt.was_found:
        print("NOT FOUND: no site has found this key, so this is no proof of an erasure. Check the key.")
    if receipt.not_taking_part:
        print("Sites that do not take part may still have the person. Run the command without --fleet there.")
    print("This does not reach trained models, the files of backups and exports, or events in sinks.")
