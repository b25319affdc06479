"""The proxy that ``atoll join`` finds in its environment, and the settings that keep it."""

import os
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.service_user import service_user
from agent.config.field_validators import basic_user, proxy_exception, proxy_url
from agent.config.proxy_settings import HTTP_PORT
from agent.config.sections.network import NO_PROXY_MAX
from agent.config.settings import SiteSettings
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.state_entries import StateFile

VARIABLES = ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY")
"""In the order in which curl reads them."""
PASSWORD_FILE = "proxy.password"  # noqa: S105 - its name


def environment_proxy(environment: Mapping[str, str]) -> Proxy | None:
    """Return the proxy of the first of ``VARIABLES`` that is set, with ``no_proxy``.

    Raises:
        UsageError: it names no HTTP proxy. The value is not repeated, as it may hold a password.
    """
    name = next((variable for variable in VARIABLES if environment.get(variable, "").strip()), None)
    if name is None:
        return None
    scheme, _, rest = environment[name].strip().rpartition("://")
    credentials, _, address = rest.rpartition("@")
    url = f"{scheme or 'http'}://{address}"
    user, _, password = map(unquote, credentials.partition(":"))
    if wrong := proxy_url(url):
        raise UsageError(f"${name} {wrong}")
    if credentials and not scheme:
        raise UsageError(f"${name} has a login but no scheme; write http:// before it, if it may travel unencrypted")
    if basic_user(user) or not password.isprintable():
        raise UsageError(f"${name} has a user or password that cannot be sent")
    listed = (environment.get("no_proxy") or environment.get("NO_PROXY", "")).replace(",", " ")
    # Entries with a port or in a browser's notation are about other programs.
    exempt = tuple(entry for entry in listed.split() if proxy_exception(entry) is None)
    parts = urlsplit(url)
    port = parts.port or HTTP_PORT
    return Proxy(parts.hostname or "", port, user, password, exempt[:NO_PROXY_MAX])


def keep_proxy(proxy: Proxy, settings: SiteSettings, config: Path) -> dict[str, object]:
    """Write the password into a file that only the agent's user can read; return the settings.

    Raises:
        AtollError: the file cannot be written.
    """
    values: dict[str, object] = {"network.proxy": str(proxy)}
    if proxy.user:
        values["network.proxy_user"] = proxy.user
    if proxy.user and proxy.password:
        # Other sites may have their settings in the same folder.
        name = PASSWORD_FILE if config == DEFAULT_CONFIG else f"{config.stem}.{PASSWORD_FILE}"
        path = config.resolve().with_name(name)
        if not os.access(path.parent, os.W_OK):
            path = settings.state_dir / StateFile.PROXY_PASSWORD
        _write_password(path, proxy.password, service_user(settings, config))
        values["network.proxy_password_file"] = path
    if proxy.no_proxy and not settings.network.no_proxy:
        values["network.no_proxy"] = proxy.no_proxy
    return values


def _write_password(path: Path, password: str, owner: tuple[int, int] | None) -> None:
    try:
        replace_file(path, f"{password}\n".encode(), owner=owner)
    except OSError as error:
        raise AtollError(
            f"the proxy's password cannot be written to {path}",
            why=error.strerror or str(error),
            mend="run the same command again as root",
        ) from error
