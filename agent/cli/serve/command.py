"""``atoll serve``: one command from a model's file to an answer."""

import argparse
import shlex
import signal
import sys
from contextlib import redirect_stdout, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agent.cli.models.model_source import default_name, resolve_source
from agent.cli.serve.start import start_serving
from agent.cli.shared.config_lookup import is_default_site
from agent.cli.shared.output import clean, print_json
from agent.foundation.errors import NotFound, UsageError

if TYPE_CHECKING:
    from agent.cli.serve.served_model import ServedModel

_NOT_FOR_THE_PUSH = {
    *("config", "socket", "context", "json", "arguments", "verb", "run"),  # of every command
    *("file", "name", "port", "refresh", "timeout"),
}
"""Listed this way round, because a second start does not import the formats, which declare the push's options."""


def serve(args: argparse.Namespace) -> int:
    """Serve the model until Ctrl-C, SIGTERM or ``atoll stop``."""
    if args.config or args.socket or args.context:
        raise UsageError(
            "`atoll serve` always uses your local site", mend="publish a model at another site with `atoll model push`"
        )
    if args.upstream is None:
        args.file = resolve_source(args.file)
    name = args.name or default_name(args.file, is_upstream=args.upstream is not None)
    options = select_push_options(args)
    for number in (signal.SIGTERM, signal.SIGINT):  # a script starts its background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    push = partial(_push, args.file, name)
    served = start_serving(args.file, name, options, push, port=args.port, refresh=args.refresh, timeout_s=args.timeout)
    try:
        with suppress(KeyboardInterrupt):
            _announce(args, served)
            served.wait()
    finally:
        served.stop()
    return 0


def select_push_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the options that ``atoll serve`` passes on to the push."""
    return {key: value for key, value in vars(args).items() if key not in _NOT_FOR_THE_PUSH}


def _push(file: Path, name: str, config: Path, options: dict[str, Any]) -> None:
    from agent.cli.models.formats.registry import read_push_options  # noqa: PLC0415 - a second start does without it
    from agent.cli.models.push import push_model  # noqa: PLC0415 - the same
    from agent.cli.shared.caller import command_caller  # noqa: PLC0415 - the same

    site = argparse.Namespace(config=config, socket=None, context=None, admin_key=None, yes=True, json=False)
    with redirect_stdout(sys.stderr):
        push_model(read_push_options(argparse.Namespace(file=file, name=name, **options)), command_caller(site))


def _announce(args: argparse.Namespace, served: "ServedModel") -> None:
    example, link = served.example, None
    with suppress(NotFound):  # a program without the web UI
        link = served.page_link()
    if args.json:
        print_json(
            {
                "name": served.name,
                "version": served.version,
                "url": served.url,
                "request": example.command,
                "request_problem": example.problem,
                "ui": link,
                "config": str(served.config),
                "is_reused": served.is_reused,
            }
        )
    else:
        option = "" if is_default_site(served.config) else f" --config {shlex.quote(str(served.config))}"
        print(f"{served.name} is ready at {served.url}")
        if served.is_reused and str(args.file).startswith("hf:"):
            print("It is the copy of an earlier start; --refresh looks for a newer one.")
        print(f"\n  {example.command}\n")
        if example.problem:
            print(f"Put in your own values. With these made-up ones, the response is: {clean(example.problem)}\n")
        if link:
            print(f"web UI     {link}")
            print(f"           the link works once; `atoll ui{option}` prints another")
        print(f"commands   such as `atoll status{option}` work in another terminal")
        print("Ctrl-C stops it.")
    sys.stdout.flush()
