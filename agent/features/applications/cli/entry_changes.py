"""``atoll app create`` and ``set``: write one application's entry, with the checks of ``atoll apply``."""

import argparse
from collections.abc import Mapping

from agent.cli.models.catalog_file_commands import apply_bodies, print_changes
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.reporting import note
from agent.cli.trust.application_tokens import read_tokens
from agent.features.applications.logic.listing import count_tokens
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.toml_reading import keys_of, read_table
from agent.logic.catalog.toml_format import table_of
from agent.wire.documents.application import APPLICATION, IS_APPLICATION, ApplicationEntry, ApplicationTable

_KEYS = keys_of(ApplicationTable)


def create(args: argparse.Namespace) -> int:
    """Write a new entry. It never replaces one that is in use."""
    if why := IS_APPLICATION(args.name):
        raise UsageError(f"{args.name!r} is not the name of an application", why=why)
    caller = command_caller(args)
    entry, has_tokens = _find(caller, args.name)
    if has_tokens or (entry is not None and entry.is_active):
        raise UsageError(
            f"the application {args.name!r} exists already",
            mend=f"choose another name, or change it: atoll app set {args.name}",
        )
    if entry is not None:
        note(f"note: what the removed application {args.name} has used counts for this one too")
    return _write(args, caller, {})


def change(args: argparse.Namespace) -> int:
    """Change the given keys of an entry, and keep the others. An application that has only tokens gets an entry."""
    caller = command_caller(args)
    entry, has_tokens = _find(caller, args.name)
    if entry is None and not has_tokens:
        raise NotFound(
            f"there is no application {args.name!r}", mend=f"see atoll app list, or run atoll app create {args.name}"
        )
    table = {} if entry is None else table_of(entry)
    if args.suspend or args.resume:
        table["is_active"] = args.resume
    return _write(args, caller, table)


def _find(caller: Caller, name: str) -> tuple[ApplicationEntry | None, bool]:
    """Return the application's entry, and whether it has tokens."""
    entry = find_body(caller.client, ApplicationEntry, APPLICATION, name)
    return entry, name in count_tokens(read_tokens(caller.client).tokens)


def _write(args: argparse.Namespace, caller: Caller, present: Mapping[str, object]) -> int:
    given = {key: value for key in _KEYS if (value := getattr(args, key, None)) is not None}
    # The words "none" and "any" are parsed as 0 and (), and remove their key.
    values = {key: value for key, value in {**present, **given}.items() if value or key not in given}
    as_in_file = {key: list(value) if isinstance(value, tuple) else value for key, value in values.items()}
    table, problems = read_table(_KEYS, ApplicationTable, as_in_file)
    if table is None or problems:
        raise UsageError(f"the entry of {args.name} is wrong", why="; ".join(problem.told for problem in problems))
    entry = ApplicationEntry(APPLICATION, args.name, **{key: getattr(table, key) for key in _KEYS})
    print_changes(args, apply_bodies([entry], caller))
    return 0
