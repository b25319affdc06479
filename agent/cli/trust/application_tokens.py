"""``atoll app token``: create, list and revoke the tokens of applications."""

import argparse
import math
import os
import sys
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json, print_table
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, UsageError
from agent.serving.token_authentication import SECRET_BYTES, check_scopes, mint
from agent.serving.token_store import RESERVED
from agent.wire.catalog_documents import Scope

_UNCONFIRMED = "the gateway has not confirmed it yet (check with atoll status)"


def create(args: argparse.Namespace) -> int:
    """Print a new token; it is not shown again."""
    if args.jurisdictions and not args.fleet:
        raise UsageError(
            "--jurisdictions needs --fleet",
            why="without --fleet, the token is valid at this site only",
            mend="add --fleet",
        )
    answer = (
        _create_for_fleet(args)
        if args.fleet
        else admin_client(args).post(
            "/1/applications/tokens", {"name": args.name, "scopes": args.scopes, "life_s": args.expires}
        )
    )
    if args.json:
        print_json(answer)
        return 0
    print(answer["token"])
    if not answer["is_in_force"]:
        print(f"note: {_UNCONFIRMED}", file=sys.stderr)
    if sys.stdout.isatty():
        print(
            f"{args.name} sends it with each request, as the header\n"
            "  Authorization: Bearer TOKEN\n"
            "It is not stored anywhere and cannot be shown again.",
            file=sys.stderr,
        )
    return 0


def list_tokens(args: argparse.Namespace) -> int:
    """Print every token, without its secret."""
    answer = admin_client(args).get("/1/applications/tokens")
    if args.json:
        print_json(answer)
        return 0
    print_table(
        ("application", "valid at", "state", "scopes", "created", "expires", "revoked"),
        [
            (
                row["name"],
                "every site" if row["is_fleet"] else "this site",
                row["state"],
                row["scopes"],
                _day(row["created_at"]),
                _day(row["expires_at"]),
                _day(row["revoked_at"]),
            )
            for row in answer["tokens"]
        ],
        nothing="There is no token; `atoll app token create NAME --scope infer:MODEL` creates one.",
    )
    return 0


def revoke(args: argparse.Namespace) -> int:
    """Refuse a token from the next request on."""
    if args.fleet:
        return _revoke_for_fleet(args)
    answer = admin_client(args).post("/1/applications/revoke", {"name": args.name})
    if args.json:
        print_json(answer)
    elif answer["is_in_force"]:
        print(f"revoked: the next request of {args.name} is refused")
    else:
        print(f"revoked, but {_UNCONFIRMED}")
    return 0


def _create_for_fleet(args: argparse.Namespace) -> dict[str, Any]:
    """Make a token for all sites: the catalog gets its hash, and the secret is only printed."""
    signer, client = load_signer(args), admin_client(args)
    present = find_body(client, Scope, "scope", args.name)
    if args.name in RESERVED:
        raise UsageError(f"{args.name!r} is reserved for requests without a token")
    now = wall_s()
    if present is not None and present.is_active and not 0 < present.expires_at_s <= now:
        raise UsageError(
            f"the application {args.name!r} has a token at every site",
            why="an application has only one token, because its usage is counted by name",
            mend=f"revoke it first: atoll app token revoke {args.name} --fleet",
        )
    token, digest = mint(os.urandom(SECRET_BYTES))
    expires_at_s = math.ceil(now + args.expires) if args.expires else 0
    body = Scope("scope", args.name, (digest,), check_scopes(args.scopes), expires_at_s, args.jurisdictions)
    submit_bodies(client, signer, [body])
    return {
        "token": token,
        "name": args.name,
        "scopes": list(body.scopes),
        "is_fleet": True,
        "expires_at": float(expires_at_s) or None,
        "is_in_force": True,
    }


def _revoke_for_fleet(args: argparse.Namespace) -> int:
    signer, client = load_signer(args), admin_client(args)
    present = find_body(client, Scope, "scope", args.name)
    if present is None:
        raise NotFound(
            f"no application {args.name!r} has a token at every site",
            mend="see atoll app token list; leave out --fleet to revoke a token of this site",
        )
    if present.is_active:
        submit_bodies(client, signer, [replace(present, is_active=False)])
    if args.json:
        print_json({"name": args.name, "is_fleet": True, "state": "revoked"})
    else:
        print(f"revoked: each site refuses {args.name} as soon as it hears of it")
    return 0


def _day(at: float | None) -> str | None:
    return None if at is None else f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}"
