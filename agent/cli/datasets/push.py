"""``atoll dataset push``: files become shards at a site, and then a signed document."""

import argparse
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Final

from agent.cli.datasets.holders import HolderWish, choose_holders, read_wish, report_copies, with_holders
from agent.cli.datasets.listing import describe_samples
from agent.cli.datasets.queries import read_dataset, read_versions
from agent.cli.datasets.readers import choose_readers, describe_readers
from agent.cli.datasets.shard_upload import ShardUpload, end_push
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, submit_bodies
from agent.cli.shared.output import abridged, clean, size
from agent.cli.shared.reporting import note, reporting_to
from agent.cli.shared.step_progress import ReadCounter, showing
from agent.drivers.datasets.sharding.format_interface import ShardingOptions
from agent.drivers.datasets.sharding.shard_cutting import ShardCutter
from agent.drivers.datasets.sharding.source_files import SourceFile, Sources
from agent.foundation.errors import AtollError, Busy, OutsideResidency, UsageError
from agent.foundation.ids import SiteId
from agent.logic.bundles.column_kinds import DIGITS, NUMBERS, caveat_warnings
from agent.logic.datasets.index import SHARD_BYTES_MAX, DatasetIndex, encode_index
from agent.logic.distribution.manifest import digest_of_data
from agent.wire.answers.catalog import NextStamp
from agent.wire.catalog_documents import SHARED_PREFIX
from agent.wire.data_report import ColumnInfo
from agent.wire.documents.shared_dataset import DATASET, DATASET_CHARS_MAX, SharedDataset, find_current, name_document

NAMES_SHOWN_MAX: Final = 3


def read_sharding_options(args: argparse.Namespace) -> ShardingOptions:
    """Return what the flags of ``@sharding`` say."""
    names = {field.name for field in fields(ShardingOptions)} - {"holdout", "shard_bytes"}
    return ShardingOptions(**{name: getattr(args, name) for name in names})


def push(args: argparse.Namespace) -> int:
    """Run ``atoll dataset push``."""
    if args.shard_mib is not None and not 0 < args.shard_mib <= SHARD_BYTES_MAX // 2:
        raise UsageError(f"--shard-mib must be 1 to {SHARD_BYTES_MAX >> 21}")
    options = replace(read_sharding_options(args), holdout=args.holdout, shard_bytes=args.shard_mib)
    name, caller = _choose_name(args.name, args.path), command_caller(args)
    with reporting_to(caller.reporter):
        sources = ShardCutter(args.path, options).sources  # before the agent is asked
        client = caller.client
        versions = read_versions(client, name)
        earlier = find_current(versions, name)
        residency = args.residency if args.residency is not None else _inherit_residency(earlier, versions)
        scope = check_can_publish(client, caller.signer, DATASET, residency)
        readers = choose_readers(args.readers, earlier, scope.publisher)
        wish = read_wish(args, earlier, client)
        choose_holders(client, name, residency, wish)
        _describe_sources(sources, caller)
        try:
            version = client.at_one_site(
                lambda: _publish(ShardCutter(args.path, options), name, residency, readers, wish, caller)
            )
        except OutsideResidency as error:
            mend = "push it at a site within the residency"
            raise OutsideResidency(error.what, why=error.why or "so it may not have the data", mend=mend) from None
        if not args.json:
            where = ", ".join(residency) or "any jurisdiction"
            print(
                clean(f"published {version.title} for {where}: {describe_samples(read_dataset(client, version.title))}")
            )
            print(clean(describe_readers(readers)))
            print(f'jobs use it with dataset = "{SHARED_PREFIX}{name}"', flush=True)
        return report_copies(args, client, version)


def _choose_name(given: str | None, path: Path) -> str:
    whole = path.resolve().name if path.name in ("", "..") else path.name
    name = given or re.sub(r"[^a-z0-9._-]+", "-", (whole if path.is_dir() else whole.partition(".")[0]).lower()).strip(
        "._-"
    )
    if not 0 < len(name) <= DATASET_CHARS_MAX:
        mend = f"give a --name of 1 to {DATASET_CHARS_MAX} characters"
        raise UsageError(f"{given or whole!r:.80} cannot be the name of a dataset", mend=mend)
    return name


def _inherit_residency(current: SharedDataset | None, versions: Sequence[SharedDataset]) -> tuple[str, ...]:
    """A removed dataset passes its residency on too, as a model does, so that no push widens it unasked."""
    last = current or max(versions, key=lambda version: (version.pushed_ms, version.name), default=None)
    return last.residency if last else ()


def _describe_sources(sources: Sources, caller: Caller) -> None:
    def list_names(files: Sequence[SourceFile]) -> str:
        return abridged([file.name for file in files], NAMES_SHOWN_MAX)

    caller.reporter.step(f"training: {list_names(sources.train)}")
    caller.reporter.step(f"validation: {list_names(sources.val) or 'samples that are held out'}")
    if sources.test:
        note(f"atoll: left out, because they are named for tests: {list_names(sources.test)}")
    if sources.others:
        note(f"atoll: left out, because they are not {sources.format}: {list_names(sources.others)}")


def _publish(
    cutter: ShardCutter,
    name: str,
    residency: tuple[str, ...],
    readers: tuple[str, ...],
    wish: HolderWish,
    caller: Caller,
) -> SharedDataset:
    """Upload and submit. This can be repeated at another site."""
    client = caller.client
    upload = ShardUpload(client, name, residency)
    upload.check_residency()
    index = _upload(cutter, upload)
    encoded = encode_index(index)
    upload.store(digest := digest_of_data(encoded), encoded)
    if upload.keep():
        raise Busy("the site has lost shards during the push", mend="run the command again: it sends only those")
    document, versions = name_document(name, digest), read_versions(client, name)
    same = [version for version in versions if version.name == document]
    if any(version.index != digest for version in same):
        raise UsageError(f"other data have the version {same[0].version}", mend="give another --name")
    version = SharedDataset(
        kind=DATASET,
        name=document,
        index=digest,
        format=index.format,
        bytes=index.bytes,
        shards=len(index.shards),
        train_samples=index.samples("train"),
        val_samples=index.samples("val"),
        sequence=index.sequence,
        residency=residency,
        holders=(),
        former_holders=(),
        copies=0,
        pushed_ms=NextStamp.read(client.get("/1/stamp")).wall_ms,
        readers=readers,
    )
    chosen = choose_holders(client, name, residency, wish, version)
    version = with_holders(replace(version, holders=(SiteId(bytes.fromhex(chosen.this_site)),)), wish, chosen)
    replaced = [replace(other, is_active=False) for other in versions if other.is_active and other.name != document]
    submit_bodies(client, caller.signer, [version, *replaced])
    end_push(client, name)
    return version


def _upload(cutter: ShardCutter, upload: ShardUpload) -> DatasetIndex:
    counter = ReadCounter("reading", cutter.total_bytes)
    try:
        with showing(partial(_describe_progress, cutter, upload, counter)):
            index = cutter.cut(upload.store)
    except (KeyboardInterrupt, UsageError):
        with suppress(AtollError):  # so that the next attempt finds what has arrived
            upload.keep()
        raise
    for text in cutter.notes[:NAMES_SHOWN_MAX]:
        note(clean(f"atoll: {text}"))
    if len(cutter.notes) > NAMES_SHOWN_MAX:
        note(f"atoll: and {len(cutter.notes) - NAMES_SHOWN_MAX:,} more like these")
    for text in caveat_warnings(
        ColumnInfo(column.name, NUMBERS, DIGITS) for column in index.columns if column.needs_type
    ):
        note(clean(f"atoll: {text}"))
    return index


def _describe_progress(cutter: ShardCutter, upload: ShardUpload, counter: ReadCounter, took_s: float) -> str:
    counter.read_bytes = cutter.read_bytes
    return f"{counter.describe(took_s)}; {size(upload.sent_bytes)} sent"
