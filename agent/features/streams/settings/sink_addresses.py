"""The addresses of sinks and of MQTT topics. No message repeats one, because it may hold a token."""

import re
from urllib.parse import unquote, urlsplit

PLACEHOLDER = re.compile(r"\{(site|stream|source|event)\}")
"""In a topic, it stands for this key of each event."""


def topic_of(url: str) -> str:
    """Return all that follows the host: in a topic, ``#`` and ``?`` start no fragment or query."""
    return unquote(url.partition("://")[2].partition("/")[2])


def sink_url(text: str) -> str | None:
    """Say what is wrong with an address; None if nothing is."""
    try:
        url = urlsplit(text)
        is_address = url.scheme in ("mqtt", "mqtts", "http", "https") and url.hostname and url.port != 0
    except ValueError:
        return "has no valid host and port"
    if not is_address or "@" in url.netloc:
        return "must begin with mqtt://, mqtts://, http:// or https:// and a host, without user or password"
    if url.scheme.startswith("http"):
        is_plain = re.fullmatch(r"[!-z|~]+", text)
        return None if is_plain else "of a webhook cannot have spaces, placeholders or characters outside ASCII"
    topic = PLACEHOLDER.sub("x", topic_of(text))
    if not re.fullmatch(r"[^+#{}]+", topic) or not topic.isprintable():
        return "must end with a topic without + and #; its placeholders are {site}, {stream}, {source} and {event}"
    return None
