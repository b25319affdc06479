"""Gives the user a link that works once, without showing it to others on the machine."""

import argparse
import html
import os
from contextlib import suppress
from pathlib import Path

from agent.cli.shared.output import print_json
from agent.cli.shared.text_files import create_private
from agent.drivers.system.platforms import has_screen, is_root

FILE = "atoll-page.html"
"""In the home folder, and not hidden there: browsers in a snap can read no other place."""


def open_page(args: argparse.Namespace, url: str) -> int:
    """Print a link that opens the page once, and open it if this person has a screen."""
    if args.json:
        print_json({"url": url})
        return 0
    print(url)
    print("The link works once, for ten minutes.")
    if "SSH_CONNECTION" in os.environ:
        host, _, port = url.split("/")[2].rpartition(":")
        print(f"From your own machine: ssh -L {port}:{host}:{port} THIS_SITE, then open it there.")
    elif has_screen() and not is_root():
        import webbrowser  # noqa: PLC0415 - only here

        with suppress(OSError, RuntimeError):  # no home folder: the link is printed
            file = Path.home() / FILE
            write_redirect(url, file)
            webbrowser.open(file.as_uri())
    return 0


def write_redirect(url: str, file: Path) -> None:
    """Write a page that leads to ``url`` and that only this person can read; a browser's arguments are seen by all."""
    file.unlink(missing_ok=True)
    with create_private(file) as target:
        target.write(
            "<!doctype html>\n<title>Atoll</title>\n"
            f'<meta http-equiv="refresh" content="0; url={html.escape(url)}">\n'.encode()
        )
