"""``atoll reviewer``: whose key may sign the digests of code, and nothing else."""

import argparse
from dataclasses import replace

from agent.cli.shared.catalog_document_submission import find_bodies, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json, print_table
from agent.cli.trust.admins_and_jurisdictions import public_key
from agent.foundation.errors import NotFound, UsageError
from agent.identity.reviews import reviewer
from agent.wire.catalog_documents import Reviewer


def add(args: argparse.Namespace) -> int:
    """Let a key sign reviews; they count at the sites that name it."""
    wanted = reviewer(args.name, public_key(args.key).public_bytes_raw())
    signer, client = load_signer(args), admin_client(args)
    known = _known(client)
    if any(one.is_active and one.owner == args.name and one.key != wanted.key for one in known):
        raise UsageError(
            f"{args.name} reviews code with another key already",
            mend=f"remove that key first: atoll reviewer remove {args.name}; or choose another name",
        )
    for one in known:
        if one.is_active and one.key == wanted.key and one.owner != args.name:
            raise UsageError(
                f"this is the key of {one.owner}",
                mend=f"give the key of {args.name}; to change the name, first run atoll reviewer remove {one.owner}",
            )
    submit_bodies(client, signer, [wanted])  # also again: the admin who added it may be gone
    if args.json:
        print_json(_row(wanted))
        return 0
    print(f"{args.name} may sign code; it counts at the sites whose settings say:")
    print(f'  [review]\n  reviewers = ["{args.name}={wanted.key.hex()}"]')
    print("next       where the key is: atoll code approve DIGEST --fleet --key KEY")
    return 0


def remove(args: argparse.Namespace) -> int:
    """Let the signatures of a key count nowhere."""
    signer, client = load_signer(args), admin_client(args)
    found = [one for one in _known(client) if one.owner == args.name]
    if not found:
        raise NotFound(f"nobody called {args.name} reviews code", mend="see atoll reviewer list")
    if active := [replace(one, is_active=False) for one in found if one.is_active]:
        submit_bodies(client, signer, active)
    if args.json:
        print_json({"name": args.name})
    else:
        print(f"the signatures of {args.name} count no more; code that needed them stops")
    return 0


def list_all(args: argparse.Namespace) -> int:
    """Print who may sign code."""
    known = sorted(_known(admin_client(args)), key=lambda one: one.owner)
    if args.json:
        print_json({"reviewers": [_row(one) for one in known]})
        return 0
    print_table(
        ("name", "public key", "state"),
        [(one.owner, one.key.hex(), "may sign" if one.is_active else "removed") for one in known],
        nothing="Only admins sign code; `atoll reviewer add NAME PUBLIC` allows others to.",
    )
    return 0


def _row(one: Reviewer) -> dict[str, object]:
    return {"name": one.owner, "public": one.key.hex(), "is_active": one.is_active}


def _known(client: AdminClient) -> list[Reviewer]:
    return find_bodies(client, Reviewer, "reviewer")
