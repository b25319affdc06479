"""Runs commands of the command line for admins in the web UI, so that both check, warn and act alike.

======  ==============  ==============================================================================
POST    /commands       ``{"command", "names": [text], "options": {name: text, true or [text]}}`` ->
                        lines of JSON: ``{"id"}``, then the messages of ``agent.features.web_ui.cli.command_for_page``
POST    /commands/{id}  ``{"reply": hex}``, to a message that waits for one
======  ==============  ==============================================================================

A command ends with its request, as it would with its terminal. Only the browser that began it learns its id. No
command here opens the root key: a site that is compromised must not learn its passphrase.
"""

import asyncio
import contextlib
import logging
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.features.web_ui.daemon.page.server import SESSION
from agent.features.web_ui.logic.answers import CommandMessage
from agent.foundation.errors import Busy, NotFound, UsageError

_ENTRY = (
    "models residency requests-per-minute tokens-per-minute requests-at-once requests-per-day tokens-per-day"
    " requests-per-month tokens-per-month time-zone"
)
_PLACE = "sites everywhere replicas replicas-max replicas-min idle tiers regions jurisdictions gpu memory-min power-min"
COMMANDS = {
    "admin remove --dry-run": "",
    "app create": _ENTRY,
    "app remove": "",
    "app set": f"{_ENTRY} suspend resume",
    "app token create": "scope expires fleet",
    "app token revoke": "fleet id",
    "enrol key change": "limit ttl",
    "enrol key create": "names region tier jurisdiction limit ttl",
    "enrol key revoke": "",
    "issuer retire": "undo",
    "model deploy": _PLACE,
    "model remove": "",
    "model undeploy": "",
    "publisher change": "expires",
    "publisher remove": "",
    "reviewer add": "",
    "reviewer remove": "keep-signatures",
    "rollback deployment": "previous-version dry-run",
    "rollback settings": "",
    "rollout pause": "",
    "rollout resume": "again unmeasured",
    "settings pause": "",
    "settings resume": "again unmeasured",
    "site retire --force": "reason",  # what --force overrides comes back as a warning to confirm
    "site revoke": "reason",
    "submitter add": "",
    "submitter remove": "",
}
"""The commands that the page may run, with their options. None of their arguments may name a file."""
RUNNING_MAX = 4
"""Each command is a Python process."""
RUN_S_MAX = 1800.0
"""Time for a person to find the key file and read the warnings, and for sites to follow."""
KEEP_ALIVE_S = 1.0
"""After this silence an empty line is sent, which fails if the browser is gone."""
ARGUMENT_CHARS_MAX = 4096
"""Of all arguments together: a few names and a sentence."""
PIECE_BYTES = 1 << 16
_REPLY = re.compile(r"([0-9a-f]{2}){0,64}")

_log = logging.getLogger("atoll.page")


def arguments_of(order: Mapping[str, Any]) -> list[str]:
    """Return the command line of a request. The command checks the values itself.

    Raises:
        UsageError: the page may not run the command or give an option, or a value could be taken for an option.
    """
    command, names, options = order.get("command"), order.get("names", []), order.get("options", {})
    if not isinstance(command, str) or command not in COMMANDS:
        raise UsageError(f"the web UI does not run the command {command!r:.80}", mend="run it in a terminal")
    if not isinstance(names, list) or not all(
        isinstance(argument, str) and not argument.startswith("-") for argument in names
    ):
        raise UsageError("a name must be text that does not begin with a dash")
    if not isinstance(options, dict) or not options.keys() <= set(COMMANDS[command].split()):
        raise UsageError(f"in the web UI, the options of {command} are: {COMMANDS[command] or 'none'}")
    # The command has the operator's socket. A site's own token needs no signature, and would outlast its admin.
    if command == "app token create" and options.get("fleet") is not True:
        raise UsageError("the web UI makes only tokens for the whole cluster", mend="run the command at the site")
    arguments = [*command.split(), *names, *_write_options(options)]
    if len(whole := " ".join(arguments)) > ARGUMENT_CHARS_MAX or "\0" in whole:
        raise UsageError(f"the command has more than {ARGUMENT_CHARS_MAX:,} characters, or a null character")
    return arguments


def _write_options(options: Mapping[str, Any]) -> list[str]:
    arguments = []
    for name, given in options.items():
        for value in given if isinstance(given, list) else [given]:
            if not isinstance(value, str | bool):
                raise UsageError(f"{name}: expected text, true or false")
            if name == "sites" and str(value).startswith("@"):  # the command would read that file
                raise UsageError("sites: expected names of sites")
            if value:
                arguments.append(f"--{name}" if value is True else f"--{name}={value}")
    return arguments


class PageCommands:
    """The commands that run for one server of the page."""

    def __init__(self, socket: Path, admin_key: Path) -> None:
        """``admin_key``: the site's own, if it has one. It signs only for people who ran ``atoll ui``."""
        self._socket, self._admin_key = socket, admin_key
        self._places = asyncio.Semaphore(RUNNING_MAX)
        self._inputs: dict[str, asyncio.StreamWriter] = {}

    def routes(self) -> list[web.RouteDef]:
        """Routes of the web UI, for admins."""
        return [web.post("/commands", self._run), web.post("/commands/{id}", self._reply)]

    async def _run(self, request: web.Request) -> web.StreamResponse:
        arguments, session = arguments_of(await read_object(request, ("command", "names", "options"))), request[SESSION]
        if self._places.locked():
            raise Busy(f"this site runs {RUNNING_MAX} commands for its web UI already", mend="wait until one has ended")
        _log.info("the web UI runs %.300r for %s", " ".join(arguments), session.title)
        if session.is_local and self._admin_key.exists():
            arguments.append(f"--admin-key={self._admin_key}")
        response, run_id = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"}), secrets.token_hex(16)
        async with self._places:
            process = await asyncio.create_subprocess_exec(
                *module_command("agent.features.web_ui.cli.command_for_page", *arguments, f"--socket={self._socket}"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                env=without_python_settings(),
            )
            assert process.stdin is not None
            assert process.stdout is not None
            self._inputs[run_id] = process.stdin
            try:
                with contextlib.suppress(ConnectionError, TimeoutError):  # the page notices that the end is missing
                    async with asyncio.timeout(RUN_S_MAX):
                        await response.prepare(request)
                        await response.write(orjson.dumps(CommandMessage(id=run_id)) + b"\n")
                        await _copy(process.stdout, response)
                        await process.wait()
            finally:
                self._inputs.pop(run_id).close()
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.communicate()
        return response

    async def _reply(self, request: web.Request) -> web.Response:
        reply = (await read_object(request, ("reply",))).get("reply")
        if not isinstance(reply, str) or not _REPLY.fullmatch(reply):
            raise UsageError("reply: expected a key or a signature in hexadecimal, or nothing")
        if (writer := self._inputs.get(request.match_info["id"])) is None:
            raise NotFound("the command has ended", why="it waited too long, or the site restarted", mend="try again")
        writer.write(f"{reply}\n".encode())
        await writer.drain()
        return answer({})


async def _copy(messages: asyncio.StreamReader, response: web.StreamResponse) -> None:
    piece = b"\n"
    while not messages.at_eof():
        with contextlib.suppress(TimeoutError):
            is_between_lines, piece = piece.endswith(b"\n"), b"\n"
            async with asyncio.timeout(KEEP_ALIVE_S if is_between_lines else None):
                piece = await messages.read(PIECE_BYTES)
        await response.write(piece)
