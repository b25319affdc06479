"""``atoll model load``, ``unload`` and ``release``: what this site serves, whatever the catalog says."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json
from agent.wire.answers.models import VersionState

LOAD_TIMEOUT_S = 90.0
"""The agent waits less than a minute for a model, then reports its state."""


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
    return _control(args, "load", f"{args.model} is ready here")


def unload_model(args: argparse.Namespace) -> int:
    """Stop serving a model at this site, whatever the catalog says."""
    return _control(
        args, "unload", f"{args.model} is not served here any more; atoll model load {args.model} serves it again"
    )


def _control(args: argparse.Namespace, word: str, done: str) -> int:
    answer = admin_client(args).post(f"/1/models/{word}", {"model": args.model}, timeout_s=LOAD_TIMEOUT_S)
    if args.json:
        print_json(answer)
    else:
        print(done)
    return 0
