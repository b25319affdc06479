"""Remembers the site to which a login has moved, so that the next commands do not each wait for a silent one."""

from contextlib import suppress
from pathlib import Path

from agent.cli.shared.context_choice import logins_folder
from agent.cli.shared.contexts import write_private
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError
from agent.logic.identity.certificates import cluster_id
from agent.logic.identity.invitations import Invitation, LoginSite

KEPT_S = 600.0
"""Enough for a pipeline's run. After it, the invitation's first site is tried again."""


def find_first_site(invitation: Invitation) -> LoginSite:
    """Return the site that a command tries first."""
    path = _path(invitation)
    with suppress(OSError):
        if 0 <= wall_s() - path.stat().st_mtime < KEPT_S:
            last = path.read_bytes()
            return next((site for site in invitation.sites if site.site == last), invitation.sites[0])
    return invitation.sites[0]


def remember_site(invitation: Invitation, site: LoginSite) -> None:
    """A runner without a home that it may write only loses time."""
    with suppress(AtollError):
        write_private(_path(invitation), site.site)


def _path(invitation: Invitation) -> Path:
    return logins_folder() / "last-sites" / cluster_id(invitation.root).hex()[:16]
