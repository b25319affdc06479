"""The entry point: parse, run one verb, and say what went wrong in terms of what to do.

``docs/commands.md`` lists the exit codes.
"""

import argparse
import contextlib
import sys
from collections.abc import Callable, Sequence
from typing import cast

from agent.cli import parser
from agent.cli.shared import standard_streams, unexpected_errors
from agent.cli.shared.linux_commands import check_platform
from agent.drivers.system import feature_registry
from agent.foundation.errors import AtollError

Verb = Callable[[argparse.Namespace], int]

INTERRUPTED = 130
"""128 + SIGINT, as shells expect."""


def verb_of(run: str) -> Verb:
    """The function of ``module:function``. The module is in ``agent.cli``, unless it has a feature's full name."""
    check_platform(run)
    for feature in feature_registry.list_features():
        if run.startswith(feature.qualify("")):
            return cast("Verb", feature_registry.load(run, declared_in=feature.manifest.commands.table))
    return cast("Verb", feature_registry.load(f"agent.cli.{run}"))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line (``sys.argv`` if None) and return its exit code."""
    standard_streams.prepare()
    words = sys.argv[1:] if arguments is None else arguments
    try:
        return _run(words)
    except KeyboardInterrupt:
        standard_streams.discard()
        return INTERRUPTED
    except BrokenPipeError:
        # The reader (head, less) has seen enough.
        standard_streams.discard()
        return 0
    except Exception as error:  # noqa: BLE001 - no command ends in a traceback
        with contextlib.suppress(OSError):
            if not isinstance(error, AtollError):
                unexpected_errors.show_traceback(error)
            standard_streams.report(unexpected_errors.explained(error), as_json="--json" in words)
        standard_streams.discard()
        return 1


def _run(words: Sequence[str]) -> int:
    try:
        args = parser.parse(words)
        code = verb_of(args.run)(args)
    except SystemExit:  # of argparse: usage, or help that was asked for
        standard_streams.finish()
        raise
    standard_streams.finish()
    return code


if __name__ == "__main__":
    sys.exit(main())
