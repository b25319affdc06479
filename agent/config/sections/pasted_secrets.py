"""Tests for ``setting(holds_secret=...)``: whether a value has a secret in a place where people paste them."""

import re
from collections.abc import Iterable
from urllib.parse import urlsplit

from agent.foundation.secret_redaction import redacted

_CAMERA_QUERY = r"((channel|subtype|stream|profile|action|resolution|fps|camera|videocodec)=\w{1,12}(&|$))*"
"""Parameters with which cameras choose a picture. Any other may be a token."""
_PLAIN_RECEIVER = r"/?|.*/api/v2/alerts|/v2/enqueue"
"""Paths of Alertmanager and PagerDuty. Any other address of a receiver may be all that it takes to use it."""
_KEY_OPTION = r"(--api[-_]key|--hf[-_]token|-hft)(=|$)"
"""Options of llama-server whose value is a key."""


def always(_: object) -> bool:
    """For a value that anybody who knows it can use."""
    return True


def token_in_url(url: str, plain_query: str = "") -> bool:
    """Whether the path looks like a token, or the query does not match the pattern ``plain_query``."""
    parts = urlsplit(url.strip())
    if parts.scheme.startswith("mqtt"):  # topics such as home/kitchen and ids of devices look like private paths
        return bool(parts.query)
    return not re.fullmatch(plain_query, parts.query) or redacted(parts.path) != parts.path


def token_in_urls(urls: Iterable[str]) -> bool:
    """For a list of addresses."""
    return any(map(token_in_url, urls))


def token_in_camera_url(url: str) -> bool:
    """For the address of a source."""
    return token_in_url(url, _CAMERA_QUERY)


def token_in_receiver_url(url: str) -> bool:
    """For an address that gets alerts."""
    return token_in_url(url) or not re.fullmatch(_PLAIN_RECEIVER, urlsplit(url.strip()).path)


def key_in_options(options: Iterable[str]) -> bool:
    """For the arguments of llama-server."""
    return any(re.match(_KEY_OPTION, option) for option in options)
