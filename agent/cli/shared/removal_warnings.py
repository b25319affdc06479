"""Says what depends on something before it is removed."""

import argparse
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.confirmation import confirmation_of
from agent.cli.shared.output import clean
from agent.foundation.errors import NotFound, Refused, RemoteFault, UsageError
from agent.wire.answers.holdings import HoldingRow, HoldingRows

if TYPE_CHECKING:
    from agent.config.holding_kinds import Operation

NAMES_SHOWN_MAX = 20


def warn_first(args: argparse.Namespace, warnings: Sequence[str]) -> None:
    """Call ``Confirmation.warn`` for a command."""
    confirmation_of(args).warn(warnings)


def holdings_of(client: AdminClient, operation: "Operation", **which: str) -> list[HoldingRow]:
    """Return what the operation does with what a site holds; see ``agent.daemon.core.holdings``."""
    try:
        return HoldingRows.read(client.get("/1/holdings", operation=operation, **which)).holdings
    except (NotFound, UsageError, RemoteFault) as error:
        if error.what.startswith("no site is called") or (client.is_login and isinstance(error, Refused)):
            raise
        from agent.config.holding_kinds import KINDS, unknown_row  # noqa: PLC0415 - loads the settings and cryptography

    known: Json = {}
    with suppress(NotFound, UsageError, RemoteFault):
        known = client.get("/1/dependents", **which) if operation == "retire" else {}
    rows = [KINDS[kind].row(operation, names) for kind, names in known.items() if names]
    return [*rows, unknown_row(operation, "the agent here is older than this command")]


def warn_of_site(args: argparse.Namespace, client: AdminClient, name: str, site: str = "") -> list[HoldingRow]:
    """As ``warn_first``, for the site with this id in hex, or this one; returns its holdings."""
    holdings = holdings_of(client, "retire", site=site, urgent="yes")
    warn_first(args, warnings_of(name, holdings))
    return holdings


def is_harmed(holding: HoldingRow) -> bool:
    """Whether the thing stops or is lost, or may be."""
    return holding.action not in ("keep", "hand over")


def warnings_of(name: str, holdings: Sequence[HoldingRow]) -> list[str]:
    """Return a warning for each of a site's holdings that the operation harms."""
    return [f"{name}: {clean(holding.text)}" for holding in holdings if is_harmed(holding)]


def print_unharmed(args: argparse.Namespace, holdings: Sequence[HoldingRow]) -> None:
    """Say what is kept or handed over."""
    for holding in holdings:
        if not (args.json or is_harmed(holding)):
            print(f"note: {clean(holding.text)}", file=sys.stderr)


def as_json(holdings: Sequence[HoldingRow]) -> Json:
    """Return the keys ``holdings`` and ``dependents`` of ``--json``."""
    names = {holding.kind: holding.names for holding in holdings}
    released = ("only_copies", "only_served", "committees", "renewals", "guests")
    return {"holdings": [*holdings], "dependents": {kind: names.get(kind, []) for kind in released}}
