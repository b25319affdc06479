"""``atoll upgrade steps``, and the same check before a version that the installer tries touches the site's state."""

import argparse
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final, cast

from agent.cli.shared.catalog_document_submission import unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import config_path
from agent.cli.shared.output import clean, print_json
from agent.config.layers import Layers
from agent.config.stored_documents import read_layers
from agent.config.upgrade_notices import list_notices
from agent.config.upgrade_steps import SiteContents, UpgradeStep, list_steps
from agent.drivers.database.sqlite_files import open_existing
from agent.drivers.database.store_schema import FORMAT
from agent.foundation.errors import Malformed, Refused, StoreFault, Unreachable
from agent.logic.serving.token_authentication import SERVE
from agent.logic.site.code_permission import APPROVED_KEY
from agent.logic.site.restored_state import PLAIN_JOBS_KEY
from agent.wire.answers.application_tokens import TokenList
from agent.wire.answers.catalog import Documents
from agent.wire.answers.code import CodeList
from agent.wire.catalog_documents import Body, Document
from agent.wire.documents.kinds import BODIES
from agent.wire.messagepack_codec import unpack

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
        contents = _ask_agent(AdminClient(layers.settings.admin_socket))
    except Unreachable:
        contents = _read_database(layers.settings.store_path)
    if contents is None:
        return []
    return [*list_steps(layers, contents.applications), *list_notices(layers, contents)]


def _ask_agent(client: AdminClient) -> SiteContents | None:
    """Return None if it runs this release. An agent locks its database."""
    if "is_token_required" in client.get("/1/status"):
        return None
    rows = Documents.read(client.get("/1/documents")).documents
    names = {token.name for token in TokenList.read(client.get("/1/applications/tokens")).tokens}
    names.update(row.name for row in rows if row.kind in _KINDS)
    code = CodeList.read(client.get("/1/code")).code
    approved = {bytes.fromhex(row.digest) for row in code if row.approved_at is not None}
    return SiteContents(len(names - {SERVE}), [unpack_body(row.body) for row in rows], approved)


def _read_database(path: Path) -> SiteContents | None:
    """As ``_ask_agent``, for a stopped site."""
    try:
        with closing(open_existing(path, FORMAT)) as database:
            if database.execute("SELECT 1 FROM meta WHERE key = ?", (PLAIN_JOBS_KEY,)).fetchone():
                return None
            query = "SELECT name FROM application_tokens UNION SELECT name FROM documents WHERE kind IN (?, ?)"
            names = {name for (name,) in database.execute(query, _KINDS)}
            keys = database.execute("SELECT key FROM meta WHERE key LIKE ?", (f"{APPROVED_KEY}%",))
            approved = {bytes.fromhex(key.removeprefix(APPROVED_KEY)) for (key,) in keys}
            return SiteContents(len(names - {SERVE}), list(_read_catalog(database)), approved)
    except sqlite3.Error as error:
        mend = "run this as root, and not while the agent starts"
        raise StoreFault(f"{path} cannot be read", why=str(error), mend=mend) from None


def _read_catalog(database: sqlite3.Connection) -> Iterator[Body]:
    for (packed,) in database.execute("SELECT document FROM documents"):
        with suppress(Malformed):  # the agent leaves out such a row, too
            yield cast("Body", BODIES.unpack(unpack(Document, packed).body))
