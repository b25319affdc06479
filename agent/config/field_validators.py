"""Rules that a value of the configuration must keep, as annotations of its field.

Each returns what is wrong with a value, or None.
"""

import re
from ipaddress import ip_address, ip_network
from pathlib import Path
from urllib.parse import urlsplit

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.public_urls import host_of_public_url
from agent.foundation.toml_reading import Matches
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME
from agent.logic.serving.fair_queue import read_share
from agent.logic.site.transfer_hours import read_hours
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.model_kinds import FOLDER_KINDS

HOST_CHARS_MAX = 64
"""As ``agent.wire.membership_records.Endpoint``: an address must fit a site's record."""
PORT_MAX = 65_535
LATITUDE_MAX, LONGITUDE_MAX = 90, 180

_NAME_RULE = (
    "a name starts with a lower-case letter or digit and goes on with lower-case letters, digits,"
    f" '.', '_' or '-', {NAME_CHARS_MAX} characters at most"
)
_INTERFACE = re.compile(r"[A-Za-z0-9_.@:*?\[\]-]{1,32}")
"""Linux allows 15 characters; a pattern may have more."""
_PLACE = re.compile(r"([^=]+)=(-?\d{1,2}(?:\.\d{1,6})?), ?(-?\d{1,3}(?:\.\d{1,6})?)")
_URL = re.compile(r"[!-\"$-~]{1,2000}")
"""Printable ASCII without spaces and fragment."""
_MAILBOX = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~.-]{1,64}")
"""RFC 5321, section 4.1.2, without quoted ones."""
_HOST_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)")

IS_NAME = Matches(NAME, _NAME_RULE)
"""A name as it travels between sites: lower case, no path in it."""
IS_JURISDICTION = Matches(JURISDICTION, "it must be a jurisdiction or a group, such as DE")
IS_NAME_OR_STAR = Matches(re.compile(rf"\*|{NAME.pattern}"), f"it must be '*' or a name; {_NAME_RULE}")

IS_SERVER_NAME = Matches(re.compile(r"[A-Za-z0-9][A-Za-z0-9 ._-]{0,63}"), "it must be a name such as triton")
IS_VARIABLE = Matches(re.compile(r"(?:[A-Za-z_][A-Za-z0-9_]*)?"), "it must be the name of an environment variable")
IS_HEADER = Matches(re.compile(r"[A-Za-z0-9_-]*"), "it must be the name of an HTTP header")
IS_GROUP_ROLE = Matches(
    re.compile(r"\S(?:.*\S)?=(?:labeller|viewer|reviewer|admin)"),
    "it must be GROUP=labeller, GROUP=viewer, GROUP=reviewer or GROUP=admin",
)
IS_MODEL_OR_EMPTY = Matches(re.compile(f"(?:{MODEL.pattern})?"), "it must be the name of a model, without a version")
IS_MODEL_WITH_GPUS = Matches(
    re.compile(rf"{MODEL.pattern}=[\w/-]+(?:,[\w/-]+)*"), "it must be a model's name and its GPUs, such as 'ocr=0,1'"
)
IS_ASSIGNMENT = Matches(
    re.compile(r"[A-Za-z_]\w*=[^\0]*"), "it must be a variable and its value, such as 'NCCL_DEBUG=INFO'"
)
IS_ENGINE = Matches(re.compile("|".join(FOLDER_KINDS)), "it must be vllm, sglang or transformers")
IS_MODEL_OR_STAR = Matches(
    re.compile(rf"\*|{MODEL.pattern}"), "it must be '*' or a model's name: letters, digits, '.', '_' and '-'"
)


def host_name(value: object) -> str | None:
    """An IP address or a host name."""
    return None if is_host(str(value)) else f"is {value!r}; it must be an IP address or a host name"


def host_with_any_port(value: object) -> str | None:
    """An IP address or a host name at which others can connect, with or without a port."""
    host, _ = split_host_port(str(value)) or (str(value), 0)
    if not is_host(host):
        return (
            f"is {value!r}; it must be an IP address or a host name of at most {HOST_CHARS_MAX} characters,"
            " such as hub.example.org, 203.0.113.7:443 or [2001:db8::7]:443"
        )
    if is_nobodys(host) or "%" in host:
        return f"is {value!r}; other sites cannot connect to that address"
    return None


def is_nobodys(host: str) -> bool:
    """Whether ``host`` is a wildcard or a multicast address."""
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return address.is_unspecified or address.is_multicast


def network_interface(value: object) -> str | None:
    """A network interface: its name, a pattern of names, or one of its addresses."""
    text = str(value)
    try:
        ip_address(text)
    except ValueError:
        if _INTERFACE.fullmatch(text):
            return None
        return (
            f"is {text!r}; it must be the name of a network interface (eth0), a pattern of names"
            " (eth*), or an IP address of this machine"
        )
    return None


class IsHostPort(Struct):
    """``host:port`` or ``[IPv6]:port``."""

    example: str = "192.0.2.7:7411 or [2001:db8::7]:7411"

    def __call__(self, value: object) -> str | None:
        """None if ``split_host_port`` understands it."""
        if split_host_port(str(value)) is not None:
            return None
        return f"is {value!r}; it must be host:port, for example {self.example}"


def server_url(value: object) -> str | None:
    """The address of an HTTP server, without a password: it is shown in logs."""
    example = "such as http://127.0.0.1:11434/v1"
    try:
        parts = urlsplit(str(value))
        is_server = parts.scheme in ("http", "https") and parts.port != 0
    except ValueError:
        return f"is not the address of a server; write one {example}"
    if "@" in parts.netloc:
        return "has a user or password; write the key into a file, and set key_file"
    if not is_server or not is_host(parts.hostname or "") or parts.query or parts.fragment:
        return f"is {str(value)!r}; it must be the address of a server, {example}"
    return None


def url_for_clients(value: object) -> str | None:
    """The address at which applications outside the sites connect. It is not repeated, as it may hold a password."""
    host = host_of_public_url(str(value))
    if host is None or is_nobodys(host):
        return "must be the address that clients connect to, without a path, such as https://berlin.ai.example.org"
    return None


def page_url(value: object) -> str | None:
    """The address at which browsers open the web UI, or nothing."""
    if value and (server_url(value) or not re.fullmatch(r"[A-Za-z0-9_.~/-]*", urlsplit(str(value)).path)):
        return "must be the address that browsers open, such as https://ops.example.org/atoll/"
    return None


def trusted_network(value: object) -> str | None:
    """An IP address or a network, but not the whole internet."""
    try:
        network = ip_network(str(value))
    except ValueError:
        return f"is {value!r}; it must be an IP address, or a network such as 10.0.4.0/28"
    return None if network.prefixlen else f"is {value!r}, which trusts everybody; name the proxy's address"


def proxy_url(value: object) -> str | None:
    """The address of an HTTP proxy. It is not repeated in errors, as it may hold a password."""
    text, wrong = str(value), "must be an address such as http://proxy.example.com:3128"
    if "@" in text:
        return "has a user or password; set proxy_user and proxy_password_file instead"
    try:
        parts = urlsplit(text)
        is_server = is_host(parts.hostname or "") and parts.port != 0
    except ValueError:
        return wrong
    if not is_server or parts.path not in ("", "/") or parts.query or not _URL.fullmatch(text):
        return wrong
    if parts.scheme != "http":
        return f"{wrong}; proxies that speak SOCKS or TLS are not supported"
    return None


def basic_user(value: object) -> str | None:
    """A user name as Basic authentication can carry it (RFC 7617, section 2)."""
    if ":" in str(value) or not str(value).isprintable():
        return "must be a name without ':'; the password goes into a file of its own"
    return None


def proxy_exception(value: object) -> str | None:
    """An entry of ``no_proxy``."""
    text = str(value)
    try:
        ip_network(text, strict=False)
    except ValueError:
        if text != "*" and not is_host(text.removeprefix("*.").removeprefix(".")):
            return (
                f"is {text!r}; it must be one name, domain, address or network, without a port,"
                " such as example.com or 10.0.0.0/8"
            )
    return None


def webhook_url(value: object) -> str | None:
    """The address of a webhook. It is not repeated in errors, as whoever knows it may use it."""
    text, wrong = str(value), "must be an address such as https://chat.example.com/hooks/abc"
    try:
        parts = urlsplit(text)
        is_server = parts.scheme in ("http", "https") and parts.port != 0
    except ValueError:
        return wrong
    if not is_server or not is_host(parts.hostname or "") or not _URL.fullmatch(text):
        return wrong
    if "@" in parts.netloc:
        return (
            "has a user or password, which is not supported here; write the secret into a file (docs/operate/alerts.md)"
        )
    return None


def receiver_url(value: object) -> str | None:
    """As ``webhook_url``, or empty."""
    return webhook_url(value) if value else None


def mail_address(value: object) -> str | None:
    """An e-mail address without a name beside it."""
    local, _, host = str(value).rpartition("@")
    if _MAILBOX.fullmatch(local) and is_host(host):
        return None
    return f"is {value!r}; it must be an e-mail address, such as ops@example.com"


def map_place(value: object) -> str | None:
    """A site or region on the map, as ``read_place`` reads it."""
    if read_place(str(value)) is not None:
        return None
    return f"is {value!r}; it must be NAME=LATITUDE,LONGITUDE in degrees, such as north=53.55,9.99"


def read_place(text: str) -> tuple[str, tuple[float, float]] | None:
    """The name, latitude and longitude of ``north=53.55,9.99``; None for anything else."""
    found = _PLACE.fullmatch(text)
    if found is None or not NAME.fullmatch(found[1]):
        return None
    latitude, longitude = float(found[2]), float(found[3])
    if abs(latitude) > LATITUDE_MAX or abs(longitude) > LONGITUDE_MAX:
        return None
    return found[1], (latitude, longitude)


def named_keys(value: object) -> str | None:
    """People as ``NAME=PUBLIC``, each with a key and a name of their own."""
    assert isinstance(value, tuple)
    for text in value:
        name, _, key = text.partition("=")
        if not NAME.fullmatch(name) or not re.fullmatch("[0-9a-fA-F]{64}", key):
            # Not shown, as it may be a private key.
            return (
                "has an entry that is not NAME=PUBLIC, "
                "with a name in lower case and the 64 hex digits that `atoll admin key` prints"
            )
    if len(set(read_named_keys(value).values())) < len(value):
        return "has a name or a key twice"
    return None


def read_named_keys(texts: tuple[str, ...]) -> dict[bytes, str]:
    """The names in a list that ``named_keys`` accepts, by raw public key."""
    return {bytes.fromhex(key): name for name, _, key in (text.partition("=") for text in texts)}


def daily_hours(value: object) -> str | None:
    """A part of each day, as ``read_hours`` reads it; or empty."""
    if not value or read_hours(str(value)) is not None:
        return None
    return f"is {value!r}; it must be two times of day, such as 22:00-06:00"


def application_weight(value: object) -> str | None:
    """An application's weight, as ``agent.logic.serving.fair_queue.read_share`` reads it."""
    try:
        read_share(str(value))
    except UsageError as error:
        return f"is {str(value)!r}; {error.why}"
    return None


def absolute_path(value: object) -> str | None:
    """An absolute path: a service resolves others against its own folder, which surprises people."""
    assert isinstance(value, Path)
    if not value.is_absolute():
        return f"is {str(value)!r}; it must be an absolute path (it starts with '/')"
    if ".." in value.parts:
        return f"is {str(value)!r}; write it without '..'"
    return None


def program_name(value: object) -> str | None:
    """Checks that a program does not depend on the working folder."""
    if "/" in str(value) and not str(value).startswith("/"):
        return f"is {value!r}; it must be a name on PATH or an absolute path"
    return None


def is_host(text: str) -> bool:
    """Whether ``text`` is an IP address (IPv6 without brackets) or a host name."""
    if not text or len(text) > HOST_CHARS_MAX:
        return False
    try:
        ip_address(text)
    except ValueError:
        labels = text.removesuffix(".").split(".")
        # A name whose last label is a number is a mistyped address (RFC 3696, section 2).
        return all(map(_HOST_LABEL.fullmatch, labels)) and not labels[-1].isdigit()
    return True


def is_loopback(host: str) -> bool:
    """Whether only programs of this machine reach what listens at ``host``; a name must say so itself."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower().rstrip(".") == "localhost"


def is_plain_beyond_loopback(url: str) -> bool:
    """Whether requests to a valid URL leave this machine without TLS."""
    parts = urlsplit(url)
    return parts.scheme != "https" and not is_loopback(parts.hostname or "")


def split_host_port(text: str) -> tuple[str, int] | None:
    """``(host, port)`` of ``host:port`` or ``[IPv6]:port``; None if it is neither."""
    host, colon, port = text.rpartition(":")
    if not colon or not (port.isascii() and port.isdigit()) or len(port) > len(str(PORT_MAX)):
        return None
    if not 1 <= int(port) <= PORT_MAX:
        return None
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        return (host, int(port)) if ":" in host and is_host(host) else None
    return (host, int(port)) if ":" not in host and is_host(host) else None
