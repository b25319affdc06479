"""The settings of the local site: loopback and free ports, then those for a cluster, and the user's own on top."""

import errno
import os
import re
import socket
import tempfile
import tomllib
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.cli.shared.local_site_settings import Sections, merge, read_lasting_settings, read_settings, replace_config
from agent.cli.shared.text_files import read_text
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import ConfigError, UsageError
from agent.foundation.state_entries import StateFolder
from agent.foundation.toml_writing import render_sections, toml_value

LOOPBACK = "127.0.0.1"
HTTP_PORTS = range(8000, 8200, 10)
"""Tried in this order, so that a machine gets the same port each time. gRPC takes the one above."""
MESH_PORTS = range(7411, 7611, 10)
"""Likewise for a site in a cluster. The first is that of any other site, and data takes the one above."""
SOCKET_PATH_BYTES_MAX = 107
"""Of a Unix socket (unix(7))."""
ANY_PORT = 0
ADMIN_SOCKET = "agent.sock"
"""No other socket of a site has a longer name."""


@dataclass(frozen=True, slots=True)
class HttpAddress:
    """Where a user wants the site to take requests; None leaves that to the settings, or to the running site."""

    host: str | None = None
    port: int | None = None
    allows_plain_http: bool = False


def write_config(folder: LocalSiteFolder, address: HttpAddress) -> list[Path]:
    """Write the settings for a start, and return the temporary folders that were made for it.

    Raises:
        ConfigError: the user's own settings are wrong.
        UsageError: the wanted port is taken.
    """
    own = read_lasting_settings(folder)
    listen = own.get("listen", {})
    host = address.host or listen.get("http_host", LOOPBACK)
    port = address.port or listen.get("http_port")
    with ExitStack() as taken:
        http_port = _take_port(taken, host, [port] if port else [*HTTP_PORTS, ANY_PORT])
        sections: Sections = {
            "site": {},
            "listen": {
                "grpc_port": _take_port(taken, host, [http_port + 1, ANY_PORT]),
                "metrics_port": 0,  # the HTTP port has the metrics too
                "mesh_host": LOOPBACK,
                "mesh_port": _take_port(taken, LOOPBACK, [ANY_PORT]),
                "data_port": _take_port(taken, LOOPBACK, [ANY_PORT]),
            },
            "discovery": {"mdns": False},
        }
    sections = merge(sections, own, {"listen": {"http_host": host, "http_port": http_port}})
    _protect(folder, sections["listen"], allows_plain_http=address.allows_plain_http)
    sections["site"]["state_dir"] = folder.state
    runtime_dir = Path(sections["site"].setdefault("runtime_dir", folder.state / StateFolder.RUNTIME))
    temporary = []
    if len(os.fsencode(runtime_dir / ADMIN_SOCKET)) > SOCKET_PATH_BYTES_MAX:
        temporary.append(Path(tempfile.mkdtemp(prefix="atoll-", dir="/tmp")))  # TMPDIR may be long too
        sections["site"]["runtime_dir"] = temporary[0]
    replace_config(folder, sections)
    return temporary


def _protect(folder: LocalSiteFolder, listen: dict[str, Any], *, allows_plain_http: bool) -> None:
    """Give a site beyond loopback a certificate, unless its user has one or wants none."""
    from agent.config.field_validators import is_loopback  # noqa: PLC0415 - not needed if the site runs already

    if allows_plain_http:
        listen["plain_http"] = True
    if is_loopback(listen["http_host"]) or listen.get("plain_http") or "http_certificate" in listen:
        return
    from agent.cli.serve.self_signed_certificate import keep_certificate  # noqa: PLC0415 - it would delay every start

    keep_certificate(folder, listen["http_host"], listen.get("http_names", ()))
    listen.update(http_certificate=folder.http_certificate, http_key=folder.http_key)


def read_config(folder: LocalSiteFolder) -> Sections:
    """Return the settings of the running site."""
    return tomllib.loads(folder.config.read_text(encoding="utf-8"))


def plan_cluster_settings(folder: LocalSiteFolder, host: str = "auto") -> Sections:
    """Return what the site needs to meet others at ``host``; it keeps the ports that it has.

    Raises:
        UsageError: no port is free.
    """
    if folder.cluster_settings.exists():
        return read_settings(folder.cluster_settings)
    bound = read_settings(folder.own_settings).get("listen", {}).get("mesh_host", host)
    port = next((port for port in MESH_PORTS if _are_mesh_ports_free(bound, port)), None)
    if port is None:
        raise UsageError(
            "there is no free port for other sites",
            why=f"those from {MESH_PORTS[0]} to {MESH_PORTS[-1]} are in use",
            mend="stop some of this machine's sites",
        )
    listen = {"mesh_host": host, "mesh_port": port, "data_port": port + 1}
    return {"listen": listen, "discovery": {"mdns": host == "auto"}}


def write_cluster_settings(folder: LocalSiteFolder, sections: Sections) -> None:
    """Keep the settings with which the site meets others, for each later start."""
    heading = f"# Atoll has written this file. Your settings in {folder.own_settings.name} override it.\n"
    replace_file(folder.cluster_settings, (heading + render_sections(sections)).encode())


def update_config(folder: LocalSiteFolder, sections: Sections) -> None:
    """Change the settings of the running site, for its restart; the user's own stay on top."""
    own = read_settings(folder.own_settings)
    allowed = {
        name: {key: own.get(name, {}).get(key, value) for key, value in section.items()}
        for name, section in sections.items()
    }
    replace_config(folder, merge(read_config(folder), allowed))


def _are_mesh_ports_free(host: str, port: int) -> bool:
    from agent.cli.shared.port_conflicts import mesh_troubles  # noqa: PLC0415 - it would delay every start

    return not mesh_troubles(host, port, port + 1)


def add_upstream(folder: LocalSiteFolder, url: str) -> str:
    """Return the name of the model server at ``url``. If it has none, add it to the user's and the running settings.

    Raises:
        ConfigError: this is no server's URL.
    """
    from agent.config.read import FILE_BYTES_MAX, parse  # noqa: PLC0415 - it would delay every start

    running = read_config(folder)
    upstreams = running.setdefault("upstreams", {})
    for name, upstream in upstreams.items():
        if upstream["url"] == url:
            return str(name)
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigError("--upstream is no URL", why=str(error)) from None
    name = re.sub(r"[^a-z0-9]+", "-", f"{parts.netloc}{parts.path}".lower()).strip("-")[:64]
    table = f"[upstreams.{name or 'server'}]\nurl = {toml_value(url)}\n"
    parse(table, "--upstream")
    own = read_text(folder.own_settings, FILE_BYTES_MAX) if folder.own_settings.exists() else ""
    parse(f"{own}\n{table}", str(folder.own_settings))
    replace_file(folder.own_settings, f"{own}\n{table}".encode())
    upstreams[name] = {"url": url}
    replace_config(folder, running)
    return name


def _take_port(taken: ExitStack, host: str, ports: Iterable[int]) -> int:
    """Return the first of the ports that is free, and hold it until ``taken`` is closed."""
    why = ""
    for port in ports:
        try:
            listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except (OSError, OverflowError) as error:
            why = str(error)
            if isinstance(error, OSError) and (error.errno == errno.EADDRNOTAVAIL or not _resolves(host)):
                raise UsageError(
                    f"the site cannot listen at {host}",
                    why="this machine has no such address",
                    mend="give one that `ip address` lists, or --host 0.0.0.0 for all of them",
                ) from None
        else:
            return int(taken.enter_context(listener).getsockname()[1])
    raise UsageError(f"the site cannot listen at {host}", why=why, mend="choose another --port, or leave it out")


def _resolves(host: str) -> bool:
    try:
        return bool(socket.getaddrinfo(host, None))
    except OSError:
        return False
