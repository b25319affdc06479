"""``atoll app token``: create, list and revoke the tokens of applications."""

import argparse
import math
import os
import sys
from dataclasses import replace
from datetime import UTC, datetime

from agent.cli.shared.catalog_document_submission import find_bodies, find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.context_choice import chosen_context
from agent.cli.shared.output import abridged, print_json, print_table
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.json_object import JsonObject
from agent.logic.serving.cluster_wide_application_tokens import require_active
from agent.logic.serving.token_authentication import EVERY_MODEL, SECRET_BYTES, check_scopes, mint
from agent.logic.serving.token_store import RESERVED
from agent.wire.answers.application_tokens import ChangedToken, NewToken, TokenList, TokenSites
from agent.wire.catalog_documents import Scope
from agent.wire.documents.application import APPLICATION, TOKEN, ApplicationEntry, EntryToken, token_id

NAMES_SHOWN_MAX = 8
WRONG_USAGE = 2
"""The exit code for any missing argument."""
_UNCONFIRMED = "the gateway has not confirmed it yet (check with atoll status)"


class FleetToken(JsonObject):
    """A new token for all sites, as ``--json`` prints it."""

    token: str
    id: str
    name: str
    scopes: list[str]
    is_fleet: bool
    expires_at: float | None
    is_in_force: bool


def create(args: argparse.Namespace) -> int:
    """Print a new token; it is not shown again."""
    if args.jurisdictions and not args.fleet:
        raise UsageError(
            "--jurisdictions needs --fleet",
            why="without --fleet, the token is valid at this site only",
            mend="add --fleet",
        )
    if not args.fleet and chosen_context(args):
        raise UsageError("only a site's operator can make a token for that one site", mend="add --fleet")
    if not args.scopes:
        # A site's own token would allow every model if the site went back to a release without entries.
        if not args.fleet or find_body(admin_client(args), ApplicationEntry, APPLICATION, args.name) is None:
            print(
                f"atoll: --scope is required, except with --fleet and an entry [application.{args.name}]",
                file=sys.stderr,
            )
            return WRONG_USAGE
        args.scopes = [EVERY_MODEL]
    answer = _create_for_fleet(args) if args.fleet else _create_here(args)
    if args.json:
        print_json(answer)
        return 0
    print(answer.token)
    if not answer.is_in_force:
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
    answer = read_tokens(admin_client(args))
    if args.json:
        print_json(answer)
        return 0
    print_table(
        ("application", "valid at", "state", "scopes", "created", "expires", "revoked", "id"),
        [
            (
                row.name,
                "every site" if row.is_fleet else "this site",
                row.state,
                row.scopes,
                _day(row.created_at),
                _day(row.expires_at),
                _day(row.revoked_at),
                row.id,
            )
            for row in answer.tokens
        ],
        nothing="There is no token; `atoll app token create NAME --scope infer:MODEL` creates one.",
    )
    return 0


def revoke(args: argparse.Namespace) -> int:
    """Refuse a token from the next request on."""
    if args.fleet or (args.id and args.id not in list_own_ids(admin_client(args), args.name)):
        return _revoke_for_fleet(args)
    answer = ChangedToken.read(admin_client(args).post("/1/applications/revoke", {"name": args.name}))
    if warning := answer.warning:
        print(f"atoll: WARNING: {warning}", file=sys.stderr)
    rows = read_tokens(admin_client(args)).tokens
    has_others = any(row.name == args.name and row.is_fleet and row.state == "valid" for row in rows)
    if has_others:
        print(
            f"atoll: WARNING: {args.name} still has a valid token for the cluster; --fleet revokes that",
            file=sys.stderr,
        )
    if args.json:
        print_json(answer)
    elif answer.is_in_force:
        which = " with this site's token" if has_others else ""
        print(f"revoked: the next request of {args.name}{which} is refused")
    else:
        print(f"revoked, but {_UNCONFIRMED}")
    return 0


def _create_here(args: argparse.Namespace) -> NewToken:
    wanted = {"name": args.name, "scopes": args.scopes, "life_s": args.expires}
    return NewToken.read(admin_client(args).post("/1/applications/tokens", wanted))


def _create_for_fleet(args: argparse.Namespace) -> FleetToken:
    """Make a token for all sites: the catalog gets its hash, and the secret is only printed."""
    signer, client = load_signer(args), admin_client(args)
    present = find_body(client, Scope, "scope", args.name)
    if args.name in RESERVED:
        raise UsageError(f"{args.name!r} is reserved for requests without a token")
    now = wall_s()
    entry = find_body(client, ApplicationEntry, APPLICATION, args.name)
    require_active(entry)
    if entry is None and present is not None and present.is_active and not 0 < present.expires_at_s <= now:
        raise UsageError(
            f"the application {args.name!r} has a token at every site",
            why="only an application with an entry in the catalog can have several",
            mend=f"apply [application.{args.name}], or revoke it first: atoll app token revoke {args.name} --fleet",
        )
    token, digest = mint(os.urandom(SECRET_BYTES))
    expires_at_s = math.ceil(now + args.expires) if args.expires else 0
    scopes = check_scopes(args.scopes)
    body: Scope | EntryToken = Scope("scope", args.name, (digest,), scopes, expires_at_s, args.jurisdictions)
    if entry is not None:
        body = EntryToken(TOKEN, token_id(digest), args.name, digest, scopes, expires_at_s, args.jurisdictions)
        _note_refusing_sites(client)
    (result,) = submit_bodies(client, signer, [body])
    return FleetToken(
        token=token,
        id=token_id(digest),
        name=args.name,
        scopes=list(body.scopes),
        is_fleet=True,
        expires_at=float(expires_at_s) or None,
        is_in_force=result.is_in_force,
    )


def _note_refusing_sites(client: AdminClient) -> None:
    sites = TokenSites.read(client.get("/1/applications/sites"))
    if sites.older:
        print(f"note: older sites refuse this token: {abridged(sites.older, NAMES_SHOWN_MAX)}", file=sys.stderr)
    if sites.absent:
        names = abridged(sites.absent, NAMES_SHOWN_MAX)
        print(f"note: absent sites refuse this token until they are back: {names}", file=sys.stderr)


def _revoke_for_fleet(args: argparse.Namespace) -> int:
    signer, client = load_signer(args), admin_client(args)
    tokens = find_fleet_tokens(client, args.name)
    if args.id:
        tokens = [token for token in tokens if args.id in _list_ids(token)]
        if not tokens:
            raise NotFound(f"{args.name!r} has no token with the id {args.id!r}", mend="see atoll app token list")
    if not tokens:
        raise NotFound(
            f"no application {args.name!r} has a token at every site",
            mend="see atoll app token list; leave out --fleet to revoke a token of this site",
        )
    submit_bodies(client, signer, [_without(token, args.id) for token in tokens if token.is_active])
    if args.json:
        print_json({"name": args.name, "is_fleet": True, "state": "revoked"})
    else:
        which = f"the token {args.id} of " if args.id else ""
        print(f"revoked: each site refuses {which}{args.name} as soon as it hears of it")
    return 0


def read_tokens(client: AdminClient) -> TokenList:
    """Return the site's own tokens, and those for all sites."""
    return TokenList.read(client.get("/1/applications/tokens"))


def find_fleet_tokens(client: AdminClient, name: str) -> list[Scope | EntryToken]:
    """Return the documents with an application's tokens, revoked ones too."""
    found: list[Scope | EntryToken] = [*find_bodies(client, Scope, "scope", name)]
    found += [token for token in find_bodies(client, EntryToken, TOKEN) if token.application == name]
    return found


def list_own_ids(client: AdminClient, name: str) -> list[str]:
    """Return the ids of an application's tokens that only this site knows."""
    rows = read_tokens(client).tokens
    return [row.id for row in rows if row.name == name and not row.is_fleet]


def _list_ids(document: Scope | EntryToken) -> list[str]:
    return [*map(token_id, document.tokens)] if isinstance(document, Scope) else [document.name]


def _without(document: Scope | EntryToken, revoked_id: str | None) -> Scope | EntryToken:
    """Return the document without one token, or without all."""
    if revoked_id and isinstance(document, Scope) and len(document.tokens) > 1:
        return replace(document, tokens=tuple(digest for digest in document.tokens if token_id(digest) != revoked_id))
    return replace(document, is_active=False)


def _day(at: float | None) -> str | None:
    return None if at is None else f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}"
