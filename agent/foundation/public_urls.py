"""The form of a site's public URL, which its settings, other sites and clients all check."""

import re
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

_LABEL: Final = r"[A-Za-z0-9_-]{1,63}"
_URL: Final = re.compile(rf"https?://({_LABEL}(\.{_LABEL})*|\[[0-9A-Fa-f:.]+\])(:[0-9]{{1,5}})?/?")


def host_of_public_url(url: str) -> str | None:
    """Return the host in lower case; None unless the URL is just a scheme, a host and perhaps a port."""
    if not _URL.fullmatch(url):
        return None
    try:
        parts = urlsplit(url)
        if "[" in url:
            ip_address(parts.hostname or "")
        port = parts.port
    except ValueError:
        return None
    return None if port == 0 else parts.hostname
