"""What the web UI knows of a reverse proxy in front of it: its public address, and whom the proxy has signed in."""

import pwd
import re
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import get_args

from aiohttp import web
from yarl import URL

from agent.config.sections.people import PageSection
from agent.daemon.api.roles import Role
from agent.foundation.errors import Refused


class ReverseProxy:
    """The proxy that ``[page]`` describes; with the default settings nobody is trusted."""

    def __init__(self, settings: PageSection) -> None:
        """Looks up the proxy's account, which may block."""
        url = URL(settings.url)
        self.origin = str(url.origin()) if settings.url else ""
        self.names = {url.raw_host} if url.raw_host else set()
        self.path = f"{url.raw_path.rstrip('/')}/"
        self.roles: Sequence[str] = settings.roles
        self._settings = settings
        self._networks = [ip_network(proxy) for proxy in settings.proxies]
        try:
            self._account_id = str(pwd.getpwnam(settings.proxy_account).pw_uid)
        except (KeyError, ValueError):
            self._account_id = settings.proxy_account if settings.proxy_account.isdecimal() else ""

    def person(self, request: web.Request, address: str) -> tuple[str, Role] | None:
        """The name and highest role that the proxy vouches for; None if this kind of sign-in is off.

        ``address`` is that of ``agent.features.web_ui.daemon.page.connection_owner``.

        Raises:
            Refused: the sender is not the proxy, it names nobody, or none of the groups has a role.
        """
        settings = self._settings
        if not settings.proxies or not address:
            return None
        self._check_sender(address, request.get_extra_info("sockname", ("",))[0])
        name, listed = _header(request, settings.user_header), _header(request, settings.groups_header)
        if not name:
            raise Refused(
                "the proxy did not say who you are",
                why=f"it sent no {settings.user_header}",
                mend="have the proxy set this header, or correct [page] user_header",
            )
        groups = _split_groups(listed, settings.known_groups_separator)
        role: Role
        for role in reversed(get_args(Role)):
            if self.has_role(request, role):
                return name, role
        raise Refused(
            f"the account {name!r:.80} has no role here",
            why=f"its groups in {settings.groups_header} are {groups!r:.200}",
            mend="have one of them added to [page] roles; if they are split wrongly, set [page] groups_separator",
        )

    def has_role(self, request: web.Request, role: Role) -> bool:
        """Whether one of the groups has this role. Only for a request that ``person`` accepts."""
        groups = _split_groups(_header(request, self._settings.groups_header), self._settings.known_groups_separator)
        return any(f"{group}={role}" in self.roles for group in groups)

    def account(self, request: web.Request, address: str) -> str:
        """The name that the proxy vouches for, with or without a role; empty if there is none."""
        if not self._settings.proxies or not address:
            return ""
        try:
            self._check_sender(address, request.get_extra_info("sockname", ("",))[0])
            return _header(request, self._settings.user_header)
        except Refused:
            return ""

    def _check_sender(self, address: str, own_host: str) -> None:
        host, _, account_id = address.partition(" user ")
        sender = ip_address(host)
        sender = getattr(sender, "ipv4_mapped", None) or sender
        what = "company accounts sign in only through the proxy"
        if not any(sender in network for network in self._networks):
            raise Refused(what, why=f"{sender} is not among [page] proxies", mend=f"open {self._settings.url}")
        # Every program of this machine has its addresses, so here the address alone proves nothing.
        is_here = account_id or sender.is_loopback or host == own_host
        if is_here and not (account_id and account_id == self._account_id):
            why = f"user {account_id or 'unknown'} of the site's machine is not [page] proxy_account"
            raise Refused(what, why=why, mend=f"open {self._settings.url}")


def _split_groups(listed: str, separator: str) -> list[str]:
    """Split at one kind of separator only, because proxies do not escape the names.

    A separator beside a blank or after a backslash belongs to a name, as in ``Sales | platform``. If the separator is
    unknown, the commas of a list may have blanks, provided that all of them do.
    """
    groups = re.split(rf"(?<![ \t\\]){re.escape(separator or ',')}(?![ \t])", listed.strip(" \t"))
    if separator or len(groups) > 1:
        return groups
    return [group.strip(" \t") for group in re.split(r"(?<!\\),", listed)]


def _header(request: web.Request, name: str) -> str:
    first, *more = request.headers.getall(name, [""])
    if more:
        raise Refused(
            f"the proxy sent {name} more than once",
            why="one of them may be the browser's own",
            mend="have the proxy replace this header, and list all groups in it",
        )
    return first.encode(errors="surrogateescape").decode(errors="replace")
