"""Chooses the sites that keep whole copies, and waits for them: ``atoll dataset keep``, and the end of a push."""

import argparse
import time
from dataclasses import dataclass, replace
from typing import Final

from agent.cli.datasets.queries import read_copies, read_dataset, read_versions
from agent.cli.shared.caller import command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean, print_json, size
from agent.cli.shared.reporting import current_reporter, note, reporting_to
from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.wire.answers.datasets import ChosenHolders, CopyRow
from agent.wire.documents.shared_dataset import DATASET, HOLDERS_MAX, SharedDataset

COPIES: Final = 3
"""Two are left while one site is off, so that its loss needs no haste."""
PATIENCE_S: Final = 60.0
"""How long a command waits for holders that all fail or are silent."""
POLL: Final = Backoff(0.2, 3.0, 1.5)


@dataclass(frozen=True, slots=True)
class HolderWish:
    """Either a number of copies, or their sites."""

    copies: int = 0
    sites: tuple[str, ...] = ()


def read_wish(args: argparse.Namespace, earlier: SharedDataset | None, client: AdminClient) -> HolderWish:
    """Return what the flags say, or else what was asked for the earlier version."""
    if args.copies or args.sites or earlier is None:
        return HolderWish(0 if args.sites else args.copies or COPIES, args.sites or ())
    if earlier.copies:
        return HolderWish(earlier.copies)
    return HolderWish(sites=tuple(read_dataset(client, earlier.title).holders))


def choose_holders(
    client: AdminClient, name: str, residency: tuple[str, ...], wish: HolderWish, version: SharedDataset | None = None
) -> ChosenHolders:
    """Let the site choose, or check the named sites. Without a ``version`` their room does not count."""
    body = {"name": name, "residency": [*residency], "copies": wish.copies, "sites": [*wish.sites]}
    sizes = {} if version is None else {"bytes": version.bytes, "index": version.index.hex()}
    return ChosenHolders.read(client.post("/1/dataset-holders", body | sizes, timeout_s=120.0))


def with_holders(version: SharedDataset, wish: HolderWish, chosen: ChosenHolders) -> SharedDataset:
    """Return the version with new holders; the others that may have it become former ones."""
    holders = tuple(SiteId(bytes.fromhex(site)) for site in chosen.holders)
    former = [site for site in dict.fromkeys((*version.holders, *version.former_holders)) if site not in holders]
    if len(holders) < min(wish.copies, 2) or COPIES != wish.copies > len(holders):
        note(
            f"atoll: WARNING: {version.dataset} gets only {len(holders)} of {wish.copies} copies, because no other site"
            f" within its residency runs and has room; later, atoll dataset keep {version.dataset} adds some"
        )
    return replace(version, holders=holders, former_holders=tuple(former[:HOLDERS_MAX]), copies=wish.copies)


def wait_for_copies(client: AdminClient, version: SharedDataset) -> list[CopyRow]:
    """Return the copies once all are complete, or the others have neither grown nor promised to for a while."""
    reporter, hopeful_at, polls, before = current_reporter(), time.monotonic(), 0, 0
    try:
        while True:
            copies = read_copies(client, version.title)
            lacking = [copy for copy in copies if copy.state != "complete"]
            held_bytes = sum(copy.bytes or 0 for copy in copies)
            if held_bytes > before or any(copy.state == "copying" for copy in lacking):
                hopeful_at, before = time.monotonic(), held_bytes
            if not lacking or time.monotonic() > hopeful_at + PATIENCE_S:
                return copies
            if polls:
                states = (f"{copy.site} has {size(copy.bytes or 0)} of {size(version.bytes)}" for copy in lacking)
                reporter.progress(clean(f"copying (Ctrl-C only stops the waiting): {', '.join(states)}"))
            time.sleep(POLL.pause_s(polls))
            polls += 1
    finally:
        reporter.progress("")


def report_copies(args: argparse.Namespace, client: AdminClient, version: SharedDataset) -> int:
    """Wait unless ``--no-wait`` is given, print the result of the command, and return its exit code."""
    copies = read_copies(client, version.title) if args.no_wait else wait_for_copies(client, version)
    lacking = [] if args.no_wait else [copy for copy in copies if copy.state != "complete"]
    for copy in lacking:
        note(clean(f"atoll: WARNING: {copy.site} has no complete copy, and keeps trying: {copy.reason}"))
    if args.json:
        print_json({**read_dataset(client, version.title), "copies": copies})
    else:
        complete = ", ".join(copy.site for copy in copies if copy.state == "complete") or "no site"
        print(clean(f"complete copies are at {complete}"))
    return 1 if lacking else 0


def keep(args: argparse.Namespace) -> int:
    """Run ``atoll dataset keep``. Without flags, it replaces the holders that are off or gone."""
    caller = command_caller(args)
    client = caller.client
    with reporting_to(caller.reporter):
        found = read_dataset(client, args.name)
        (version,) = (version for version in read_versions(client, found.name) if version.version == found.version)
        check_can_publish(client, caller.signer, DATASET)
        wish = read_wish(args, version, client)
        version = with_holders(version, wish, choose_holders(client, found.name, version.residency, wish, version))
        submit_bodies(client, caller.signer, [version])
        return report_copies(args, client, version)
