"""Runs a command for ``agent.client`` in a process of its own.

Standard input has JSON with the command's ``words``, its ``options`` as Python's keywords, and the ``key`` that signs.
A push may have ``client_options``, and a ``receipt`` among its options, as in ``PushOptions``.
The last line of standard output is JSON with ``code`` and ``result``, or with ``error``.
"""

import argparse
import io
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import redirect_stdout
from decimal import Decimal
from pathlib import Path
from typing import Any

from agent.cli import parser
from agent.cli.main import verb_of
from agent.cli.shared import unexpected_errors
from agent.drivers.system.feature_registry import list_features
from agent.foundation import errors

PUSH = "models.push:push"
ROUND = "\x1eround "
"""Begins a line of standard error that tells the progress."""
PRINT_LINES = ("cluster.site_logs:", "jobs.status:watch")
"""Commands that print JSON line by line. Their result is a list, even if it has one element."""


def reply_to(order: Mapping[str, Any]) -> dict[str, Any]:
    """Run the command, and return what the client gets."""
    try:
        args = read_order(order)
        if args.run == PUSH:
            return {"code": 0, "result": _push(args)}
        args.on_round = lambda *state: print(ROUND + json.dumps(state), file=sys.stderr)
        with io.TextIOWrapper(output := io.BytesIO(), "utf-8", write_through=True) as text, redirect_stdout(text):
            code = verb_of(args.run)(args)
            return {"code": code, "result": _result(output.getvalue(), args)}
    except Exception as error:  # noqa: BLE001 - the client raises it
        if not isinstance(error, errors.AtollError):
            unexpected_errors.show_traceback(error)
        told = unexpected_errors.explained(error)
        kind = next(base.__name__ for base in type(told).__mro__ if base.__module__ == errors.__name__)
        return {"error": {"kind": kind, "what": told.what, "why": told.why, "mend": told.mend}}


def _push(args: argparse.Namespace) -> dict[str, Any]:
    from agent.cli.models.push import push_for_client  # noqa: PLC0415 - other commands need not wait for it
    from agent.cli.shared.caller import command_caller  # noqa: PLC0415

    return push_for_client(args, command_caller(args))


def read_order(order: Mapping[str, Any]) -> argparse.Namespace:
    """Return the command line that the client's JSON stands for."""
    options = dict(order["options"])
    receipt, patience = options.pop("receipt", None), options.pop("patience", None)
    args = parsed(order["words"], options)
    args.receipt = receipt and Path(receipt)
    if patience is not None:
        args.patience = patience
    if order["key"] and getattr(args, "admin_key", "") is None:
        args.admin_key = Path(order["key"])
    args.client_options = order.get("client_options")
    args.tolerates_settings_errors = True
    return args


def parsed(words: list[str], options: Mapping[str, Any]) -> argparse.Namespace:
    """Parse a command whose options are Python's keywords and values."""
    repeated = parser.repeated_options(words)
    flags = {"--" + name.strip("_").replace("_", "-"): value for name, value in options.items()}
    written = (word for flag, value in flags.items() for word in _option(flag, value, is_repeated=flag in repeated))
    return parser.parse_or_raise([*words, "--json", *written])


def _option(flag: str, value: Any, *, is_repeated: bool) -> Iterator[str]:
    if value is True:
        yield flag
    elif isinstance(value, dict):
        if len(value) != 1 and not is_repeated:  # argparse would silently take the last one
            raise errors.UsageError(f"{flag} takes one column, and {len(value)} are given")
        yield from (f"{flag}={key}={_text(cells)}" for key, cells in value.items())
    elif isinstance(value, list) and is_repeated:
        yield from (f"{flag}={_text(part)}" for part in value)
    elif value is not None and value is not False:
        yield f"{flag}={_text(value)}"


def _text(value: Any) -> str:
    if isinstance(value, list):
        cells = map(_text, value)
        return ",".join('"' + cell.replace('"', '""') + '"' if {*cell} & {*',"'} else cell for cell in cells)
    return f"{Decimal(str(value)).normalize():f}" if isinstance(value, float) else str(value)


def _prints_lines(run: str) -> bool:
    return run.startswith(PRINT_LINES) or any(
        run in map(feature.qualify, feature.manifest.commands.print_lines) for feature in list_features()
    )


def _result(output: bytes, args: argparse.Namespace) -> Any:
    try:
        if _prints_lines(args.run) or getattr(args, "watch", False):
            return [json.loads(line) for line in output.splitlines()]
        return json.loads(output or b"null")
    except ValueError:
        return output.decode(errors="replace")


if __name__ == "__main__":
    print("\n" + json.dumps(reply_to(json.load(sys.stdin))))
