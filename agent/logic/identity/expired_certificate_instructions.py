"""What to do with a site whose certificate expired so long ago that nobody renews it.

A certificate is valid for two weeks at most, and renewed up to ``EXPIRED_GRACE`` after that. Later
the site needs a new token. After ``STATE_KEPT``, it also needs new keys, and the catalog from other sites.
"""

import shlex
from datetime import datetime, timedelta
from pathlib import Path

from agent.logic.identity.certificates import EXPIRED_GRACE, Identity
from agent.logic.identity.claims import Claims

STATE_KEPT = timedelta(days=365)
"""From the start of its last certificate. Sites remember removed models and jobs for a little longer."""
_SERVICE = ("systemctl stop atoll", "systemctl start atoll")


def renewable_until(identity: Identity) -> datetime:
    """Until when an issuer renews this certificate."""
    return identity.not_after + EXPIRED_GRACE


def is_too_late(identity: Identity, now: datetime) -> bool:
    """Whether the site needs a new token."""
    return now > renewable_until(identity)


def may_keep_state(identity: Identity, now: datetime) -> bool:
    """Whether the site may join again with its keys and its database."""
    return now <= identity.not_before + STATE_KEPT


def token_command(claims: Claims) -> str:
    """Command that creates a token for the same name and place; run it at any issuer."""
    words = [
        "atoll",
        "token",
        "create",
        "--name",
        claims.name,
        "--region",
        claims.region,
        "--tier",
        claims.tier,
        "--jurisdiction",
        claims.jurisdiction,
        *(word for role in claims.roles for word in ("--role", role)),
        *(("--life", f"{claims.life_s}s") if claims.life_s else ()),
    ]
    return shlex.join(words)


def find_former_folder(state_dir: Path) -> Path:
    """Return where operators move the state folder before a machine joins as a new site."""
    return Path(f"{state_dir}.old")


def join_commands(config: Path | None) -> str:
    """Commands that let the machine join again with a token, as one line for a shell.

    ``config``: the site's settings file; None = that of the packaged service.
    """
    option = "" if config is None else f" --config {shlex.quote(str(config))}"
    stop, start = _SERVICE if config is None else (f"atoll stop{option}", f"atoll run{option}")
    return f"{stop}; atoll recover TOKEN{option}; {start}"


def expiry_note(identity: Identity, now: datetime) -> str:
    """For a site that is away: whether it can still return by itself; empty while its certificate is valid."""
    if now <= identity.not_after:
        return ""
    until = renewable_until(identity)
    if now <= until:
        return f"its certificate has ended; it renews it by itself if it is back by {until:%Y-%m-%d}"
    return (
        f"its certificate ended {identity.not_after:%Y-%m-%d} and is not renewed any more: it needs a new"
        f" token ({token_command(identity.claims)}), or revoke it (atoll site revoke {identity.site.hex()})"
    )
