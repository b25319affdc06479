"""How an operation gets consent to a change that removes something."""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from agent.cli.shared.reporting import note

PAUSE_S = 15
"""Time to read a few warnings."""


@dataclass(slots=True)
class Confirmation:
    """The consent for one operation. By default there is none, and nobody can be asked."""

    is_given: bool = False
    """By ``--yes``, or by the answer to an earlier question of this operation."""
    has_terminal: bool = False
    """A person at standard input can be asked."""
    ask_browser: Callable[[Sequence[str]], object] | None = None
    """Shows warnings in the web UI, and raises unless the person goes on."""
    told: set[str] = field(default_factory=set)
    """Consequences that were named already: a push checks its drafts, and then its documents."""

    def ask(self, question: str) -> bool:
        """Return whether the person at the terminal agrees."""
        print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
        return sys.stdin.readline().strip().lower() in ("y", "yes")

    def warn(self, warnings: Sequence[str]) -> None:
        """Show the warnings, and give a person time to stop the operation.

        It asks nothing at a terminal: a script that is started there has it as its input, and would wait for ever.
        """
        if not warnings:
            return
        if self.ask_browser is not None:
            self.ask_browser(warnings)
            return
        for text in warnings:
            note(f"atoll: WARNING: {text}")
        if self.has_terminal and not self.is_given:
            note(f"atoll: going on in {PAUSE_S} s; Ctrl-C stops, and changes nothing")
            time.sleep(PAUSE_S)


def confirmation_of(args: argparse.Namespace) -> Confirmation:
    """Return what a command line allows. Not every command has ``--yes``, and only the web UI sets ``confirm``."""
    return Confirmation(
        is_given=getattr(args, "yes", False),
        has_terminal=not args.json and sys.stdin.isatty(),
        ask_browser=getattr(args, "confirm", None),
    )
