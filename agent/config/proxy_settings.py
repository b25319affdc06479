"""The proxy that the settings name. The agent never takes one from its environment."""

from pathlib import Path
from urllib.parse import urlsplit

from agent.config.sections.network import NetworkSection
from agent.drivers.network.http_proxy import Proxy
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import decode_text, first_line

HTTP_PORT = 80
PASSWORD_BYTES_MAX = 4096
"""Far above any password; refuses another file given by mistake."""


def proxy_of(network: NetworkSection) -> Proxy | None:
    """Return the proxy with its password; None if there is none.

    Raises:
        ConfigError: the password cannot be read.
    """
    if network.proxy is None:
        return None
    url, file = urlsplit(network.proxy), network.proxy_password_file
    password = "" if file is None else _password(file)
    return Proxy(url.hostname or "", url.port or HTTP_PORT, network.proxy_user or "", password, network.no_proxy)


def _password(path: Path) -> str:
    what = f"the proxy's password cannot be read from {path}"
    mend = (
        "write it into that file, which the agent's user must be able to read, or change [network] proxy_password_file"
    )
    try:
        with path.open("rb") as file:
            data = file.read(PASSWORD_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(what, why=error.strerror or str(error), mend=mend) from None
    if len(data) > PASSWORD_BYTES_MAX:
        raise ConfigError(what, why=f"it has more than {PASSWORD_BYTES_MAX} bytes", mend=mend)
    if not (password := first_line(decode_text(data, path, ConfigError))):
        raise ConfigError(what, why="it is empty", mend=mend)
    return password
