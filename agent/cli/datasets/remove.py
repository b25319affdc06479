"""``atoll dataset remove``."""

import argparse
from dataclasses import replace

from agent.cli.datasets.queries import read_dataset, read_datasets, read_versions
from agent.cli.datasets.shard_upload import end_push
from agent.cli.shared.caller import command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, submit_bodies
from agent.cli.shared.output import clean, print_json
from agent.wire.documents.shared_dataset import DATASET


def remove(args: argparse.Namespace) -> int:
    """Withdraw a dataset, and give up an unfinished push of its name."""
    caller = command_caller(args)
    client = caller.client
    active = [version for version in read_versions(client, args.name) if version.is_active]
    check_can_publish(client, caller.signer, DATASET)
    if active:
        submit_bodies(client, caller.signer, [replace(version, is_active=False) for version in active])
    if not (end_push(client, args.name) or active):
        read_dataset(client, args.name)  # says what is there instead
    jobs = [job for row in read_datasets(client) if row.name == args.name for job in row.jobs]
    if args.json:
        print_json({"name": args.name, "removed": [version.version for version in active], "jobs": jobs})
    elif jobs:
        print(clean(f"removed {args.name}; sites keep its shards until these jobs have ended: {', '.join(jobs)}"))
    else:
        what = args.name if active else f"the unfinished push of {args.name}"
        print(f"removed {what}; sites delete its shards after storage.unnamed_blob_s, or at atoll blobs collect")
    return 0
