"""Runs commands for the client: in this process if ``operations`` has them, and otherwise in one of their own.

The other commands print and start event loops, and a notebook has its own.
"""

import argparse
import json
import math
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from agent.cli.command_for_client import ROUND, read_order
from agent.cli.shared.caller import Caller
from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.confirmation import Confirmation
from agent.cli.shared.unexpected_errors import explained
from agent.client.progress import Progress, warn
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.drivers.system.short_process import ERRORS_BYTES_MAX, run_process
from agent.foundation import errors

SITE_OPTIONS = ("config", "socket", "context")
IDENTITY = (*SITE_OPTIONS, "admin_key")
"""A call that gives one of these another value cannot use the client's connection."""
STANDARD_INPUT = Path("-")
REASON_CHARS_MAX = 2000
"""About a screen; the error's ``result`` has the rest."""


class CommandFailed(errors.AtollError):
    """A command has run to its end, but with an exit code other than 0."""

    exit_code: int
    result: Any
    """What ``Client.run`` would have returned."""


class _Notes:
    """The ``Reporter`` of a program: it shows what a command prints to standard error beside its JSON."""

    def __init__(self, *, is_quiet: bool) -> None:
        self.shown = ""
        self._upload = Progress(is_quiet=is_quiet)

    def note(self, text: str) -> None:
        self.shown = f"{self.shown}{text}\n"[-ERRORS_BYTES_MAX:]
        warn(text)

    def finding(self, text: str) -> None:
        self.note(text)

    def step(self, text: str) -> None:
        pass

    def progress(self, text: str) -> None:
        pass

    def activity(self, text: str, *, is_transient: bool = False) -> None:
        pass

    def uploaded(self, sent: int, total: int) -> None:
        self._upload.show(sent >> 20, total >> 20, "", "uploaded MiB")
        if sent == total:
            self._upload.close()


class Commands:
    """The commands of one site, or of one login."""

    def __init__(self, site: argparse.Namespace, key: Path | None, *, is_quiet: bool) -> None:
        """``site`` has what ``admin_client`` needs."""
        self.is_quiet = is_quiet
        self._site = argparse.Namespace(**vars(site), admin_key=key)
        self._admin: AdminClient | None = None
        self._connecting = threading.Lock()

    def admin(self) -> AdminClient:
        """Return the same client each time, since it may keep connections. A site need not exist before this call."""
        with self._connecting:
            if self._admin is None:
                self._admin = admin_client(self._site)
            return self._admin

    def caller(self, *, is_confirmed: bool = False) -> Caller:
        """Return the caller for a typed function."""
        return Caller(
            self.admin,
            partial(load_signer, self._site),
            _Notes(is_quiet=self.is_quiet),
            Confirmation(is_given=is_confirmed),
        )

    def run(
        self,
        command: str,
        arguments: Iterable[object],
        options: Mapping[str, object],
        *,
        check: bool = True,
        scratch: str = "",
        client_options: Sequence[str] | None = None,
    ) -> Any:
        """Do what ``Client.run`` says. A process gets ``scratch`` for its files, as it cannot remove them if killed."""
        is_elsewhere = any(options.get(name) for name in SITE_OPTIONS)
        own = {name: getattr(self._site, name) for name in SITE_OPTIONS}
        if is_elsewhere and (own["context"] or options.get("context")):  # a login goes with no other option
            own = {}
        order = {
            "words": [*command.split(), *map(str, arguments)],
            "options": own | dict(options),
            "key": self._site.admin_key,
            "client_options": client_options,
        }
        given = json.dumps(order, default=_plain)
        with explaining_errors():
            done = self._run_here(json.loads(given))
        result, code, notes = done or self._run_as_child(command, given, scratch)
        if code and check:
            raise _failure(command, code, result, notes)
        return result

    def _run_here(self, order: Mapping[str, Any]) -> tuple[Any, int, str] | None:
        """Return the result, the exit code and the notes; None if the command needs a process."""
        from agent.client.operations import find_operation  # noqa: PLC0415 - asking a model needs none of it

        # Standard input is the user's. A process of its own has an empty one.
        if any(word.endswith("@-") for word in map(str, (*order["words"], *order["options"].values()))):
            return None
        args = read_order(order)
        if STANDARD_INPUT in vars(args).values() or (operation := find_operation(args)) is None:
            return None
        is_own_site = all(getattr(args, name, own) == own for name, own in vars(self._site).items() if name in IDENTITY)
        notes = _Notes(is_quiet=self.is_quiet)
        find_client = self.admin if is_own_site else partial(admin_client, args)
        confirmation = Confirmation(is_given=getattr(args, "yes", False))
        result, code = operation(args, Caller(find_client, partial(load_signer, args), notes, confirmation))
        return json.loads(json.dumps(result)), code, notes.shown  # with lists for tuples, as from a process

    def _run_as_child(self, command: str, order: str, scratch: str) -> tuple[Any, int, str]:
        environment = without_python_settings() | ({"TMPDIR": scratch} if scratch else {})
        environment.pop("FORCE_COLOR", None)  # Jupyter sets it, and colour codes would end up in errors
        progress = Progress(is_quiet=self.is_quiet)
        unfinished = b""

        def show(piece: bytes) -> None:
            nonlocal unfinished
            *lines, unfinished = (unfinished + piece).split(b"\n")
            for line in (raw.decode(errors="replace").removesuffix("\r") for raw in lines):
                if line.startswith(ROUND):
                    progress.show(*json.loads(line.removeprefix(ROUND)))
                else:
                    progress.close()
                    warn(line)

        with closing(progress):  # no time limit: commands have their own, and a trial may train for days
            program = module_command("agent.cli.command_for_client")
            done = run_process(program, math.inf, watch=show, stdin=order.encode(), env=environment)
        if done.failure:
            mend = "check whether it has taken effect, then try again"
            raise errors.OutcomeUnknown(f"`atoll {command}` did not finish", why=done.reason, mend=mend)
        reply = json.loads(done.output.splitlines()[-1])
        if error := reply.get("error"):
            raise getattr(errors, error.pop("kind"))(**error)
        return reply["result"], reply["code"], done.errors


@contextmanager
def explaining_errors() -> Iterator[None]:
    """Raise every error as the ``AtollError`` that a command would report."""
    try:
        yield
    except errors.AtollError:
        raise
    except Exception as error:
        raise explained(error) from error


def _plain(value: object) -> object:
    return [*value] if isinstance(value, Iterable) else str(value)


def _failure(command: str, code: int, result: Any, notes: str) -> CommandFailed:
    found = (result.get("problems") or result.get("missing")) if isinstance(result, dict) else None
    why = "; ".join(map(str, found)) if isinstance(found, list) else str(found or notes.strip() or result)
    error = CommandFailed(f"`atoll {command}` ended with exit code {code}", why=why[:REASON_CHARS_MAX])
    error.exit_code = code
    error.result = result
    return error
