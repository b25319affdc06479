"""``atoll model load``, ``unload`` and ``release``: what this site serves, whatever the catalog says."""

import argparse

from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.download_progress import DownloadWatch
from agent.cli.shared.output import print_json
from agent.cli.shared.reporting import CommandReporter, reporting_to
from agent.cli.shared.step_progress import showing
from agent.cli.shared.wait_limit import WaitLimit
from agent.foundation.errors import Busy
from agent.wire.answers.models import VersionState

LOAD_TIMEOUT_S = 90.0
"""The agent waits less than a minute for a model, then reports its state."""
PATIENCE_S = 45.0
"""Without progress; a little less than the agent waits, so that a load that stands still is asked for only once."""
STILL_TRIED = "is not ready after"
"""In the agent's answer if it goes on with the model (``daemon/models/loading.py``)."""


def release_model(args: argparse.Namespace) -> int:
    """Try a model again that this site refused or quarantined."""
    before = VersionState.read(admin_client(args).post("/1/models/release", {"model": args.model}))
    if args.json:
        print_json(before)
    elif before.state == "refused":
        print(f"{args.model} will be tried again; it was refused: {before.reason}")
    else:
        print(f"there was nothing to release: {args.model} is {before.state}")
    return 0


def load_model(args: argparse.Namespace) -> int:
    """Serve a model at this site, whatever the catalog says."""
    client, limit = admin_client(args), WaitLimit(PATIENCE_S, is_hard=False)
    name, _, version = args.model.partition(":")
    watch = DownloadWatch(client, name, version, limit, is_only_here=True)
    with reporting_to(CommandReporter(is_json=args.json)), showing(lambda _: watch.describe()):
        while (answer := _ask_to_load(client, args.model, limit)) is None:
            pass
    return _print(args, answer, f"{args.model} is ready here")


def _ask_to_load(client: AdminClient, model: str, limit: WaitLimit) -> Json | None:
    """Return None if the model is not ready yet, but on its way."""
    try:
        return client.post("/1/models/load", {"model": model}, timeout_s=LOAD_TIMEOUT_S)
    except Busy as error:
        if STILL_TRIED not in error.what or limit.is_over:
            raise
        return None


def unload_model(args: argparse.Namespace) -> int:
    """Stop serving a model at this site, whatever the catalog says."""
    answer = admin_client(args).post("/1/models/unload", {"model": args.model}, timeout_s=LOAD_TIMEOUT_S)
    return _print(
        args, answer, f"{args.model} is not served here any more; atoll model load {args.model} serves it again"
    )


def _print(args: argparse.Namespace, answer: Json, done: str) -> int:
    if args.json:
        print_json(answer)
    else:
        print(done)
    return 0
