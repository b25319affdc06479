"""``atoll invite``: the text with which another machine finds this cluster."""

import argparse
import sys
from collections.abc import Sequence

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.site_queries import list_members, read_status
from agent.foundation.errors import ConfigError, TooOld, UsageError
from agent.foundation.ids import SiteId
from agent.logic.identity.invitations import SITES_MAX, Invitation, LoginSite, encode_invitation
from agent.wire.answers.trust import RootCertificate
from agent.wire.membership_records import Address
from agent.wire.questions import LOGIN_ADDRESS, NOTHING

ASKED_MAX = 64
"""Sites that are asked whether they take logins. In a larger fleet, those are among the cores and hubs."""
_TIERS = ("core", "regional", "edge")
_SWITCH_ON = 'set host = "0.0.0.0" in [login] at a site that laptops can reach, and restart it (docs/operate/login.md)'


def invite(args: argparse.Namespace) -> int:
    """Print an invitation without a secret."""
    invitation = make_invitation(admin_client(args), args.sites or ())
    text = encode_invitation(invitation)
    if args.json:
        sites = [{"name": site.name, "host": site.address.host, "port": site.address.port} for site in invitation.sites]
        print_json({"invitation": text, "sites": sites})
        return 0
    print(text)
    names = ", ".join(site.name for site in invitation.sites)
    print(f"It names {names}, and holds no secret. On the other machine, run: atoll login", file=sys.stderr)
    return 0


def make_invitation(client: AdminClient, names: Sequence[str] = ()) -> Invitation:
    """Return an invitation without a secret, for these sites or for all that take logins.

    Raises:
        AtollError: no site takes logins, or one of ``names`` does not.
    """
    if len(names) > SITES_MAX:
        raise UsageError(f"an invitation names at most {SITES_MAX} sites")
    answers = client.ask_fleet([*names] or _candidates(client), LOGIN_ADDRESS, NOTHING)
    for name, error in answers.failures.items():
        if names:
            raise error
        if not isinstance(error, TooOld):
            print(f"atoll: {clean(name)} is not in the invitation: {clean(error.what)}", file=sys.stderr)
    sites = [
        LoginSite(name, SiteId(bytes.fromhex(answer.site)), Address(answer.host, answer.port))
        for name, answer in answers.answers.items()
        if answer.host
    ]
    if closed := [name for name in names if not answers.answers[name].host]:
        raise ConfigError(f"{', '.join(closed)} takes no logins", mend=_SWITCH_ON)
    if not sites:
        raise ConfigError("no site takes logins", why="each site's operator decides that", mend=_SWITCH_ON)
    root = bytes.fromhex(RootCertificate.read(client.get("/1/root-certificate")).certificate)
    return Invitation(root, tuple(sites[:SITES_MAX]), sites[0].name)


def _candidates(client: AdminClient) -> list[str]:
    here = read_status(client).name
    living = [row for row in list_members(client) if row.status not in ("dead", "left")]
    living.sort(key=lambda row: (row.name != here, _TIERS.index(row.tier), row.name))
    return [row.name for row in living[:ASKED_MAX]]
