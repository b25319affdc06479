"""``atoll upgrade steps``, and the same check before a version that the installer tries touches the site's state."""

import argparse
import sqlite3
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Final

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import config_path
from agent.cli.shared.output import clean, print_json
from agent.config.layers import Layers
from agent.config.stored_documents import read_layers
from agent.config.upgrade_steps import UpgradeStep, list_steps
from agent.drivers.database.sqlite_files import open_existing
from agent.drivers.database.store_schema import FORMAT
from agent.foundation.errors import Refused, StoreFault, Unreachable
from agent.logic.serving.token_authentication import SERVE
from agent.logic.site.restored_state import PLAIN_JOBS_KEY
from agent.wire.answers.application_tokens import TokenList
from agent.wire.answers.catalog import Documents

_KINDS: Final = ("application", "scope")
"""Of the catalog's resources that define an application."""


def print_steps(args: argparse.Namespace) -> int:
    """Print what the site needs before this program runs it; fail if a model or a client would stop."""
    steps = find_steps(read_layers(config_path(args)))
    if args.json:
        print_json({"steps": [asdict(step) for step in steps]})
    elif not steps:
        print("This site needs no step for this version.")
    else:
        for step in steps:
            print(f"{'required' if step.is_required else 'check':<10} {clean(step.change)}")
            print(f"{'':<10} {clean(step.remedy)}")
    return int(any(step.is_required for step in steps))


def refuse_unprepared(layers: Layers) -> None:
    """Raise ``Refused`` if the site has a required step, so that the installer goes back to the former version.

    The former version's ``atoll upgrade`` cannot know the steps, but shows this error.
    """
    if required := [step for step in find_steps(layers) if step.is_required]:
        raise Refused(
            f"this version waits for the site's operator to decide {', '.join(step.key for step in required)}",
            why="; ".join(f"{step.change}: {step.remedy}" for step in required),
            mend="take these steps, then run atoll upgrade resume --again",
        )


def find_steps(layers: Layers) -> list[UpgradeStep]:
    """Return no step if this release has run the site before. Nothing is written.

    Raises:
        AtollError: neither an agent nor the database tells.
    """
    try:
        applications = _ask_agent(AdminClient(layers.settings.admin_socket))
    except Unreachable:
        applications = _read_database(layers.settings.store_path)
    return [] if applications is None else list_steps(layers, len(applications - {SERVE}))


def _ask_agent(client: AdminClient) -> set[str] | None:
    """Return the names of the applications; None if it runs this release. An agent locks its database."""
    if "is_token_required" in client.get("/1/status"):
        return None
    names = {token.name for token in TokenList.read(client.get("/1/applications/tokens")).tokens}
    for kind in _KINDS:
        names.update(row.name for row in Documents.read(client.get("/1/documents", kind=kind)).documents)
    return names


def _read_database(path: Path) -> set[str] | None:
    """As ``_ask_agent``, for a stopped site."""
    try:
        with closing(open_existing(path, FORMAT)) as database:
            if database.execute("SELECT 1 FROM meta WHERE key = ?", (PLAIN_JOBS_KEY,)).fetchone():
                return None
            query = "SELECT name FROM application_tokens UNION SELECT name FROM documents WHERE kind IN (?, ?)"
            return {name for (name,) in database.execute(query, _KINDS)}
    except sqlite3.Error as error:
        mend = "run this as root, and not while the agent starts"
        raise StoreFault(f"{path} cannot be read", why=str(error), mend=mend) from None
