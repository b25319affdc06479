"""``atoll dataset list`` and ``atoll dataset show``."""

import argparse
from collections.abc import Sequence

from agent.cli.datasets.queries import read_copies, read_dataset, read_datasets
from agent.cli.datasets.readers import name_readers
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, size, utc
from agent.wire.answers.datasets import CopyRow, DatasetRow


def list_datasets(args: argparse.Namespace) -> int:
    """Run ``atoll dataset list``."""
    rows = read_datasets(admin_client(args))
    if args.json:
        print_json({"datasets": rows})
        return 0
    print_table(
        ("NAME", "VERSION", "STATE", "FORMAT", "SAMPLES", "SIZE", "RESIDENCY", "HOLDERS", "JOBS"),
        (
            (
                *(row.name, row.version, row.state, row.format, f"{row.train_samples:,}", size(row.bytes)),
                *(",".join(row.residency) or "anywhere", ",".join(row.holders), ",".join(row.jobs)),
            )
            for row in rows
        ),
        nothing="no shared datasets; atoll dataset push publishes one",
        optional=("HOLDERS", "JOBS", "FORMAT"),
    )
    return 0


def show(args: argparse.Namespace) -> int:
    """Run ``atoll dataset show``."""
    client = admin_client(args)
    found = read_dataset(client, args.name)
    copies = read_copies(client, f"{found.name}:{found.version}")
    if args.json:
        print_json({**found, "copies": copies})
    else:
        print(clean(f"{found.name}:{found.version} ({found.state}), pushed {utc(found.pushed_at)}"))
        print(clean(f"samples    {describe_samples(found)}"))
        if found.columns:
            print(clean(f"columns    {', '.join(f'{column.name} ({column.kind})' for column in found.columns)}"))
        print(clean(f"residency  {', '.join(found.residency) or 'anywhere'}"))
        if found.readers is not None:
            print(clean(f"readers    {name_readers(found.readers)}"))
        print(clean(f"jobs       {', '.join(found.jobs) or 'none running'}") + "\n")
        _print_copies(copies)
    return 0 if any(copy.state == "complete" for copy in copies) else 1


def describe_samples(row: DatasetRow) -> str:
    """Return the numbers of a version in one line."""
    kind = f"{row.sequence:,} tokens each" if row.sequence else row.format
    counts = f"{row.train_samples:,} for training and {row.val_samples:,} for validation"
    return f"{counts} ({kind}), {size(row.bytes)} in {row.shards:,} shards"


def _print_copies(copies: Sequence[CopyRow]) -> None:
    rows = ((copy.site, copy.state, None if copy.bytes is None else size(copy.bytes), copy.reason) for copy in copies)
    print_table(("SITE", "COPY", "HAS", "REASON"), rows, nothing="no site keeps a copy")
