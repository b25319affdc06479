"""``atoll ui``: opens the web UI of this site."""

import argparse
import sys
from contextlib import suppress

from agent.cli.shared.browser_link import open_page
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.wire.answers.page_links import PageLink, PagePath


def ui(args: argparse.Namespace) -> int:
    """Open the web UI at its first view."""
    client = admin_client(args)
    route = "/1/page/read-only" if args.read_only else "/1/page"
    if client.is_login:
        return _serve_over_login(args, client, route)
    return open_page(args, PageLink.read(client.post(route)).url)


def _serve_over_login(args: argparse.Namespace, client: AdminClient, route: str) -> int:
    """Carry the browser's connections to a site of the login, until Ctrl-C."""
    from agent.cli.shared.login_client import LoginClient  # noqa: PLC0415
    from agent.features.web_ui.cli.page_tunnel import PageTunnel  # noqa: PLC0415 - cryptography, for logins

    assert isinstance(client, LoginClient)

    def make_link() -> str:
        return PagePath.read(client.post(route)).path

    def show_link(path: str) -> None:
        open_page(args, f"http://127.0.0.1:{tunnel.server_address[1]}{path}")
        print(f"This is the web UI of {client.site.name}. It works until you press Ctrl-C here.", file=sys.stderr)
        sys.stdout.flush()

    first = make_link()
    with PageTunnel(client) as tunnel, suppress(KeyboardInterrupt):
        show_link(first)
        tunnel.carry(make_link, show_link)
    return 0
