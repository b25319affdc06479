"""``atoll app list`` and ``remove``."""

import argparse

from agent.cli.shared.catalog_document_submission import find_bodies, find_body, load_signer, submit_bodies
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json, print_table
from agent.cli.trust.application_tokens import find_fleet_tokens, list_own_ids, read_tokens
from agent.features.applications.logic.listing import list_rows
from agent.foundation.errors import NotFound
from agent.logic.catalog.document_lifetime import withdrawn
from agent.wire.documents.application import APPLICATION, ApplicationEntry


def list_applications(args: argparse.Namespace) -> int:
    """Print the applications that have an entry or a token, so that a misspelt name stands out."""
    client = admin_client(args)
    entries = {entry.name: entry for entry in find_bodies(client, ApplicationEntry, APPLICATION)}
    rows = list_rows(entries, read_tokens(client).tokens)
    if args.json:
        print_json({"applications": rows})
        return 0
    print_table(
        ("application", "state", "tokens", "entry"),
        [(row.name, row.state, row.tokens, _describe(row.entry)) for row in rows],
        nothing="There is no application; `atoll app create NAME` creates one.",
    )
    return 0


def remove(args: argparse.Namespace) -> int:
    """Withdraw an entry and revoke its tokens, so that they stay void if the name is used again."""
    client = admin_client(args)
    entry = find_body(client, ApplicationEntry, APPLICATION, args.name)
    if entry is None:
        raise NotFound(
            f"the application {args.name!r} has no entry",
            mend="see atoll app list; atoll app token revoke ends a token without one",
        )
    documents = [withdrawn(token) for token in find_fleet_tokens(client, args.name) if token.is_active]
    if entry.is_active:
        documents.append(withdrawn(entry))
    submit_bodies(client, load_signer(args), documents)
    if list_own_ids(client, args.name):
        client.post("/1/applications/revoke", {"name": args.name})
    if args.json:
        print_json({"name": args.name, "state": "removed"})
    else:
        print(f"removed: each site refuses {args.name} as soon as it hears of it")
    return 0


def _describe(table: dict[str, object] | None) -> str:
    if table is None:
        return "none"
    parts = [f"{key} {','.join(value) if isinstance(value, tuple) else value}" for key, value in table.items()]
    return "; ".join(parts) or "without restrictions"
