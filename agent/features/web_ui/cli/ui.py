"""``atoll ui``: opens the web UI of this site."""

import argparse
import html
import os
import sys
from contextlib import suppress
from pathlib import Path

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json
from agent.cli.shared.text_files import create_private
from agent.drivers.system.platforms import has_screen, is_root

FILE = "atoll-page.html"
"""In the home folder, and not hidden there: browsers in a snap can read no other place."""


def ui(args: argparse.Namespace) -> int:
    """Open the web UI at its first view."""
    client = admin_client(args)
    route = "/1/page/read-only" if args.read_only else "/1/page"
    return _serve_over_login(args, client, route) if client.is_login else open_page(args, client.post(route)["url"])


def _serve_over_login(args: argparse.Namespace, client: AdminClient, route: str) -> int:
    """Carry the browser's connections to a site of the login, until Ctrl-C."""
    from agent.cli.shared.login_client import LoginClient  # noqa: PLC0415
    from agent.features.web_ui.cli.page_tunnel import PageTunnel  # noqa: PLC0415 - cryptography, for logins

    assert isinstance(client, LoginClient)

    def make_link() -> str:
        return str(client.post(route)["path"])

    def show_link(path: str) -> None:
        open_page(args, f"http://127.0.0.1:{tunnel.server_address[1]}{path}")
        print(f"This is the web UI of {client.site.name}. It works until you press Ctrl-C here.", file=sys.stderr)
        sys.stdout.flush()

    first = make_link()
    with PageTunnel(client) as tunnel, suppress(KeyboardInterrupt):
        show_link(first)
        tunnel.carry(make_link, show_link)
    return 0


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
