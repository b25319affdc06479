"""Lets a site whose certificate nobody renews any more join with the keys that it has.

It stays the same site, so it keeps its database, audit log, privacy budgets and samples. The token is the admin's
consent; an issuer refuses a key that was revoked or replaced meanwhile.
"""

from pathlib import Path

from agent.cli.site.join_client import REFUSED, ConnectOptions, IssuedCredentials, admit
from agent.cli.site.new_site_files import require_stopped
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import JoinKeys, SiteKeys
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import ConfigError, Refused
from agent.logic.identity.certificates import read_passport
from agent.logic.identity.expired_certificate_instructions import (
    STATE_KEPT,
    is_too_late,
    join_commands,
    may_keep_state,
    token_command,
)
from agent.logic.identity.join_tokens import KEY_IS_GONE, Token
from agent.wire.membership_records import CertificateChain


class KeyIsGone(Refused):
    """The site's key was revoked or replaced. The token can still be used with new keys."""


def find_returning_site(token: Token, settings: SiteSettings) -> SiteKeys | None:
    """Return the keys of the site on this machine, if it needs a token and this one is for it."""
    try:
        keys = keystore.load(settings.identity_dir)
    except ConfigError:  # there is none, or the ordinary join names what is in the way
        return None
    is_its_token = (token.root, token.name) == (keys.cluster, keys.identity.claims.name)
    return keys if is_its_token and is_too_late(keys.identity, wall()) else None


def readmit(
    token: Token, keys: SiteKeys, settings: SiteSettings, config: Path | None, *, timeout_s: float, ways: ConnectOptions
) -> IssuedCredentials:
    """Have the site's keys certified again; nothing is written. ``config``: see ``join_commands``.

    Raises:
        AtollError: as ``admit``, or the site cannot keep its state.
    """
    claims = keys.identity.claims
    new_keys = f"give it new keys, which keeps its data: {join_commands(config)}"
    if not may_keep_state(keys.identity, wall()):
        raise ConfigError(
            f"{claims.name} has been unreachable for more than {STATE_KEPT.days} days",
            why="it would bring back models and jobs whose removal the other sites have forgotten",
            mend=new_keys,
        )
    require_stopped(settings)
    try:
        admission = admit(token, JoinKeys(keys.site_private, keys.gossip_private), timeout_s, ways)
    except Refused as error:
        if KEY_IS_GONE not in error.why:
            raise
        raise KeyIsGone(REFUSED, why=f"{claims.name} was revoked or replaced meanwhile", mend=new_keys) from error
    place = read_passport(CertificateChain(admission.reply.chain), keys.root).claims.jurisdiction
    if place != claims.jurisdiction:
        raise ConfigError(
            f"the token is for {place}, and {claims.name} has its data in {claims.jurisdiction}",
            why="a join does not check the residency of that data",
            mend=f"use a new token ({token_command(claims)}); afterwards, atoll site move changes the jurisdiction",
        )
    return admission


def mark_lost_database(settings: SiteSettings) -> None:
    """Put an empty file, which counts as damaged, where the database is missing. A new one would hide the loss."""
    if not settings.store_path.exists():
        replace_file(settings.store_path, b"")
