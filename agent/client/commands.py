"""Runs commands in a process of their own, because they print and start event loops, and a notebook has its own."""

import json
import math
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.cli.command_for_client import ROUND
from agent.client.progress import Progress, warn
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.drivers.system.short_process import run_process
from agent.foundation import errors

REASON_CHARS_MAX = 2000
"""About a screen; the error's ``result`` has the rest."""


class CommandFailed(errors.AtollError):
    """A command has run to its end, but with an exit code other than 0."""

    exit_code: int
    result: Any
    """What ``Client.run`` would have returned."""


@dataclass(frozen=True, slots=True)
class Commands:
    """The commands of one site."""

    config: Path | None
    socket: Path | None
    key: Path | None
    is_quiet: bool

    def run(
        self,
        command: str,
        arguments: Iterable[object],
        options: Mapping[str, object],
        *,
        check: bool = True,
        scratch: str = "",
        context: Mapping[str, object] | None = None,
    ) -> Any:
        """Do what ``Client.run`` says. Temporary files go into ``scratch``, as a killed command cannot remove them."""
        options = {"config": self.config, "socket": self.socket, **options}
        order = {
            "words": [*command.split(), *map(str, arguments)],
            "options": options,
            "key": self.key,
            "context": context,
        }
        environment = without_python_settings() | ({"TMPDIR": scratch} if scratch else {})
        environment.pop("FORCE_COLOR", None)  # Jupyter sets it, and colour codes would end up in errors
        progress = Progress(is_quiet=self.is_quiet)
        unfinished = b""

        def show(piece: bytes) -> None:
            nonlocal unfinished
            *lines, unfinished = (unfinished + piece).split(b"\n")
            for line in (raw.decode(errors="replace") for raw in lines):
                if line.startswith(ROUND):
                    progress.show(*json.loads(line.removeprefix(ROUND)))
                else:
                    progress.close()
                    warn(line)

        with closing(progress):  # no time limit: commands have their own, and a trial may train for days
            program = module_command("agent.cli.command_for_client")
            given = json.dumps(order, default=_plain).encode()
            done = run_process(program, math.inf, watch=show, stdin=given, env=environment)
        if done.failure:
            mend = "check whether it has taken effect, then try again"
            raise errors.OutcomeUnknown(f"`atoll {command}` did not finish", why=done.reason, mend=mend)
        reply = json.loads(done.output.splitlines()[-1])
        if error := reply.get("error"):
            raise getattr(errors, error.pop("kind"))(**error)
        if reply["code"] and check:
            raise _failure(command, reply["code"], reply["result"], done.errors)
        return reply["result"]


def _plain(value: object) -> object:
    return [*value] if isinstance(value, Iterable) else str(value)


def _failure(command: str, code: int, result: Any, notes: str) -> CommandFailed:
    found = (result.get("problems") or result.get("missing")) if isinstance(result, dict) else None
    why = "; ".join(map(str, found)) if isinstance(found, list) else str(found or notes.strip() or result)
    error = CommandFailed(f"`atoll {command}` ended with exit code {code}", why=why[:REASON_CHARS_MAX])
    error.exit_code = code
    error.result = result
    return error
