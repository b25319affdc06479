"""``atoll serve``: one command from a model's file to an answer."""

import argparse
import math
import signal
import sys
from contextlib import redirect_stdout, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agent.cli.models.model_source import default_name, resolve_source
from agent.cli.serve.extra_installation import with_missing_packages
from agent.cli.serve.start import require_platform, start_serving
from agent.cli.shared.output import print_json
from agent.cli.shared.standard_streams import report
from agent.drivers.system.python_command import module_command
from agent.foundation.errors import UsageError

if TYPE_CHECKING:
    from agent.cli.serve.served_model import ServedModel

WRONG_USAGE = 2
_NOT_FOR_THE_PUSH = {
    *("config", "socket", "context", "json", "arguments", "verb", "run"),  # of every command
    *("file", "name", "host", "port", "plain_http", "refresh", "timeout", "chat", "join", "yes"),
}
"""Listed this way round, because a second start does not import the formats, which declare the push's options."""


def serve(args: argparse.Namespace) -> int:
    """Serve the model until Ctrl-C, SIGTERM or ``atoll stop``."""
    if args.config or args.socket or args.context:
        raise UsageError(
            "`atoll serve` always uses your local site", mend="publish a model at another site with `atoll model push`"
        )
    if mistake := _find_mistake(args):
        report(mistake, as_json=args.json)
        return WRONG_USAGE
    for number in (signal.SIGTERM, signal.SIGINT):  # a script starts its background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    if args.join is not None:
        require_platform()
        from agent.cli.serve.joined_site import serve_joined  # noqa: PLC0415 - it imports only on Linux

        return serve_joined(args)
    if args.upstream is None:
        args.file = resolve_source(args.file)
    name = args.name or default_name(args.file, is_upstream=args.upstream is not None)
    push = partial(_push, args.file, name)
    choices = {"host": args.host, "port": args.port, "plain_http": args.plain_http}
    choices |= {"refresh": args.refresh, "timeout_s": args.timeout}
    start = partial(start_serving, args.file, name, select_push_options(args), push, **choices)
    served = with_missing_packages(start, has_consent=args.yes)
    try:
        with suppress(KeyboardInterrupt):
            _announce(args, served)
            if args.chat and served.example.is_chat:
                return _chat(served)
            served.wait()
    finally:
        _stop(served)
    return 0


def _stop(served: "ServedModel") -> None:
    from agent.cli.serve.announcement import describe_staying_model  # noqa: PLC0415 - it imports only on Linux

    folder = served.site.folder
    # Its command depends on which site runs.
    staying = describe_staying_model(folder, served.name) if folder.is_in_cluster() else ""
    served.stop()
    if staying:
        with suppress(OSError):  # the terminal may be gone
            print(staying, file=sys.stderr)


def _find_mistake(args: argparse.Namespace) -> UsageError | None:
    """Return what is wrong with options that the parser has checked only one by one."""
    if args.join is None and args.file is None:
        return UsageError(
            "the following arguments are required: FILE",
            mend="name a model, such as hf:HuggingFaceTB/SmolLM2-135M-Instruct, or give --join TOKEN",
        )
    of_model = (args.file, args.name, args.chat, args.refresh, *select_push_options(args).values())
    if args.join is not None and any(of_model):
        return UsageError(
            "--join takes no model, and none of a model's options",
            why="the site serves the models of its cluster",
            mend="serve the model at the cluster's first site",
        )
    if args.chat and args.json:
        return UsageError("a chat is not printed as JSON", mend="leave out --chat or --json")
    return None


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
    from agent.cli.serve import announcement  # noqa: PLC0415 - it imports only on Linux

    example, folder = served.example, served.site.folder
    if args.json:
        print_json(
            {
                "name": served.name,
                "version": served.version,
                "url": served.url,
                "token": served.access.token or None,
                "certificate": served.access.certificate or None,
                "request": example.command,
                "request_problem": example.problem,
                "ui": announcement.find_page_link(served.site),
                "config": str(served.config),
                "is_reused": served.is_reused,
            }
        )
    else:
        print(f"{served.name} is ready at {served.url}")
        if served.is_reused and str(args.file).startswith("hf:"):
            print("It is the copy of an earlier start; --refresh looks for a newer one.")
        announcement.print_example(folder, served.access, served.name, example)
        announcement.print_site(served.site, served.access, can_add_sites=True)
        if args.chat and not example.is_chat:
            print(f"atoll: there is no chat, because {served.name} is no chat model", file=sys.stderr)
        print("It stops when the chat ends.\n" if args.chat and example.is_chat else "Ctrl-C stops it.")
    sys.stdout.flush()


def _chat(served: "ServedModel") -> int:
    """Run ``atoll chat`` at this terminal, and return its exit code."""
    from agent.cli.serve.announcement import chat_arguments  # noqa: PLC0415 - it imports only on Linux
    from agent.drivers.system.short_process import run_process  # noqa: PLC0415 - only for a chat

    signal.signal(signal.SIGINT, lambda *_: None)  # in a chat, Ctrl-C stops only the response
    command = module_command("agent", *chat_arguments(served.site.folder, served.access, served.name))
    return int(bool(run_process(command, math.inf, stdin=None, stdout=None, stderr=None).failure))
