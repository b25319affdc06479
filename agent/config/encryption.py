"""Tokens, sessions and data cross no network unencrypted, unless the operator allows it.

This is checked at the start and not when the file is read, so that commands can still read it and tell the fix.
"""

from agent.config.field_validators import is_loopback, is_plain_beyond_loopback
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError


def find_unencrypted(settings: SiteSettings) -> ConfigError | None:
    """Return why a site with these settings must not start; None if it may."""
    listen = settings.listen
    if listen.plain_http:
        return None
    if not is_loopback(listen.http_host) and listen.http_certificate is None:
        why = f"listen.http_host is {listen.http_host}, and there is no certificate"
        return _refusal(why, "set http_certificate and http_key in [listen]")
    for key, url in (("listen.public_url", listen.public_url), ("page.url", settings.page.url)):
        if url and is_plain_beyond_loopback(url):
            return _refusal(f"{key} begins with http://", f"use https:// in {key}")
    return None


def require_encryption(settings: SiteSettings) -> None:
    """Raise the ``ConfigError`` of ``find_unencrypted``."""
    if (refusal := find_unencrypted(settings)) is not None:
        raise refusal


def _refusal(why: str, mend: str) -> ConfigError:
    return ConfigError(
        "tokens and data would cross the network unencrypted",
        why=why,
        mend=f"{mend}; or set plain_http = true in [listen], if the network is protected otherwise",
    )
