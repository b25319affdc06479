"""``atoll reviewer``: whose key may sign the digests of code, and nothing else."""

import argparse
from collections.abc import Collection
from dataclasses import replace

from agent.cli.shared.catalog_document_submission import find_bodies, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, print_json, print_table
from agent.cli.shared.removal_warnings import NAMES_SHOWN_MAX, warn_first
from agent.cli.trust.admins_and_jurisdictions import public_key
from agent.foundation.errors import NotFound, UsageError
from agent.logic.identity.reviews import reviewer
from agent.wire.answers.code import CodeList
from agent.wire.catalog_documents import Review, Reviewer


def add(args: argparse.Namespace) -> int:
    """Let a key sign reviews; they count at the sites that name it."""
    wanted = reviewer(args.name, public_key(args.key).public_bytes_raw())
    signer, client = load_signer(args), admin_client(args)
    known = _known(client)
    if any(other.is_active and other.owner == args.name and other.key != wanted.key for other in known):
        raise UsageError(
            f"{args.name} reviews code with another key already",
            mend=f"remove that key first: atoll reviewer remove {args.name}; or choose another name",
        )
    for other in known:
        if other.is_active and other.key == wanted.key and other.owner != args.name:
            raise UsageError(
                f"this is the key of {other.owner}",
                mend=f"give the key of {args.name}; to change the name, first run atoll reviewer remove {other.owner}",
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
    """Let a key sign no more; its signatures count nowhere, unless they are kept."""
    signer, client = load_signer(args), admin_client(args)
    found = [reviewer for reviewer in _known(client) if reviewer.owner == args.name]
    if not found:
        raise NotFound(f"nobody called {args.name} reviews code", mend="see atoll reviewer list")
    reviews = [review for review in find_bodies(client, Review, "review") if review.is_approved]
    counting = {
        reviewer: tuple(r.code for r in reviews if r.key == reviewer.key) if reviewer.is_active else reviewer.kept
        for reviewer in found
    }
    digests = sorted({code.hex() for codes in counting.values() for code in codes})
    if digests and not args.keep_signatures:
        warn_first(args, _users(client, args.name, digests))
    wanted = (
        replace(reviewer, is_active=False, kept=codes if args.keep_signatures else ())
        for reviewer, codes in counting.items()
    )
    submit_bodies(client, signer, [reviewer for reviewer in wanted if reviewer not in found])
    if args.json:
        print_json({"name": args.name, "code": digests, "is_kept": args.keep_signatures})
    elif args.keep_signatures:
        print(f"{args.name} may sign no more code; signatures that still count: {len(digests)}")
    else:
        print(f"the signatures of {args.name} count no more; code that needed them stops")
    return 0


def _users(client: AdminClient, name: str, digests: Collection[str]) -> list[str]:
    """A warning that names the models and jobs with this code; none if there are none."""
    users = []
    for row in CodeList.read(client.get("/1/code")).code:
        if row.digest in digests:
            users += [f"model {model.name}:{model.version}" for model in row.models]
            users += [f"job {job.id}" for job in row.jobs]
    text = (
        f"{name} has signed the code of {abridged(users, NAMES_SHOWN_MAX)}, which stops where it needs that signature."
        " Unless the key was stolen, use --keep-signatures"
    )
    return [text] if users else []


def list_all(args: argparse.Namespace) -> int:
    """Print who may sign code."""
    known = sorted(_known(admin_client(args)), key=lambda reviewer: reviewer.owner)
    if args.json:
        print_json({"reviewers": [_row(reviewer) for reviewer in known]})
        return 0
    print_table(
        ("name", "public key", "state"),
        [(reviewer.owner, reviewer.key.hex(), "may sign" if reviewer.is_active else "removed") for reviewer in known],
        nothing="Only admins sign code; `atoll reviewer add NAME PUBLIC` allows others to.",
    )
    return 0


def _row(one: Reviewer) -> dict[str, object]:
    return {"name": one.owner, "public": one.key.hex(), "is_active": one.is_active}


def _known(client: AdminClient) -> list[Reviewer]:
    return find_bodies(client, Reviewer, "reviewer")
