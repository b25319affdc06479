"""The entry point: parse, run one verb, and say what went wrong in terms of what to do.

``docs/commands.md`` lists the exit codes.
"""

import argparse
import contextlib
import io
import sys
from collections.abc import Callable, Sequence
from typing import cast

from agent.cli import parser
from agent.cli.shared import standard_streams, unexpected_errors
from agent.cli.shared.linux_commands import check_platform
from agent.drivers.system import feature_registry
from agent.foundation.errors import AtollError, NotFound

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
        args = _parse(words)
        code = _run_verb(args, words)
    except SystemExit:  # of argparse: usage, or help that was asked for
        standard_streams.finish()
        raise
    standard_streams.finish()
    return code


def _parse(words: Sequence[str]) -> argparse.Namespace:
    """Hold back what the parser says of wrong usage, because a better answer may take its place."""
    with contextlib.redirect_stderr(io.StringIO()) as complaint:
        try:
            return parser.parse(words)
        except SystemExit as end:
            if not end.code:
                raise
    from agent.cli.mistakes.answers import answer_wrong_usage  # noqa: PLC0415 - only after a mistake

    return answer_wrong_usage(words, complaint.getvalue())


def _run_verb(args: argparse.Namespace, words: Sequence[str]) -> int:
    try:
        return verb_of(args.run)(args)
    except NotFound as error:
        from agent.cli.mistakes.answers import explain_unknown_name  # noqa: PLC0415 - only after a mistake

        raise explain_unknown_name(error, args, words) from None


if __name__ == "__main__":
    sys.exit(main())
