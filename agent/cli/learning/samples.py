"""``atoll label`` and ``atoll dataset forget``: the samples that this site has collected."""

import argparse
from datetime import datetime

from agent.cli.cluster.ui import open_page
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json

CONDITIONS = ("all", "before", "since", "id", "request", "source", "labeller", "where")


def label(args: argparse.Namespace) -> int:
    """Open the labelling view of a data set."""
    client = admin_client(args)
    client.get(f"/1/samples/{args.dataset}")  # fails here, and not in the browser, if it does not collect
    return open_page(args, f"{client.post('/1/page')['url']}/label/{args.dataset}")


def forget(args: argparse.Namespace) -> int:
    """Delete the samples that meet all given conditions."""
    given = {key: getattr(args, key) for key in CONDITIONS} | {"is_trial": args.dry_run}
    body = {
        key: one.timestamp() if isinstance(one, datetime) else one
        for key, one in given.items()
        if one not in (None, False)
    }
    done = admin_client(args).post(f"/1/samples/{args.dataset}/forget", body)
    if args.json:
        print_json(done)
        return 0
    if done["forgotten"] is None:
        print(f"Forgot all samples of {args.dataset}.")
    else:
        verb, count = "Would forget" if args.dry_run else "Forgot", done["forgotten"]
        print(f"{verb} {count} of {count + done['left']} samples of {args.dataset}, {done['labelled']} with a label.")
        if done.get("waiting"):
            print(f"{verb} {done['waiting']} rows that wait for feedback.")
    if done["labelled"] != 0:
        print("Models that were trained on them keep what they have learned.")
    return 0
