"""The settings of the local site: loopback and free ports, with the user's own settings on top."""

import os
import re
import socket
import tempfile
import tomllib
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.cli.shared.text_files import read_text
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import ConfigError, UsageError
from agent.foundation.state_entries import StateFolder
from agent.foundation.toml_writing import toml_value

Sections = dict[str, dict[str, Any]]

LOOPBACK = "127.0.0.1"
HTTP_PORTS = range(8000, 8200, 10)
"""Tried in this order, so that a machine gets the same port each time. gRPC takes the one above."""
SOCKET_PATH_BYTES_MAX = 107
"""Of a Unix socket (unix(7))."""
ANY_PORT = 0
ADMIN_SOCKET = "agent.sock"
"""No other socket of a site has a longer name."""


def write_config(folder: LocalSiteFolder, port: int | None) -> list[Path]:
    """Write the settings for a start, and return the temporary folders that were made for it.

    Raises:
        ConfigError: the user's own settings are wrong.
        UsageError: the wanted port is taken.
    """
    own = read_own_settings(folder)
    listen = own.get("listen", {})
    host = listen.get("http_host", LOOPBACK)
    port = port or listen.get("http_port")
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
    for name, section in own.items():
        sections[name] = sections.get(name, {}) | section
    sections["listen"]["http_port"] = http_port
    sections["site"]["state_dir"] = folder.state
    runtime_dir = Path(sections["site"].setdefault("runtime_dir", folder.state / StateFolder.RUNTIME))
    temporary = []
    if len(os.fsencode(runtime_dir / ADMIN_SOCKET)) > SOCKET_PATH_BYTES_MAX:
        temporary.append(Path(tempfile.mkdtemp(prefix="atoll-", dir="/tmp")))  # TMPDIR may be long too
        sections["site"]["runtime_dir"] = temporary[0]
    _write(folder, sections)
    return temporary


def read_config(folder: LocalSiteFolder) -> Sections:
    """Return the settings of the running site."""
    return tomllib.loads(folder.config.read_text(encoding="utf-8"))


def read_own_settings(folder: LocalSiteFolder) -> Sections:
    """Return the user's settings; raises ``ConfigError`` if they are wrong."""
    if not folder.own_settings.exists():
        return {}
    from agent.config.read import FILE_BYTES_MAX, load  # noqa: PLC0415 - it would delay every start

    load(folder.own_settings)
    return tomllib.loads(read_text(folder.own_settings, FILE_BYTES_MAX))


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
    _write(folder, running)
    return name


def _take_port(taken: ExitStack, host: str, ports: Iterable[int]) -> int:
    """Return the first of the ports that is free, and hold it until ``taken`` is closed."""
    why = ""
    for port in ports:
        try:
            listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except (OSError, OverflowError) as error:
            why = str(error)
        else:
            return int(taken.enter_context(listener).getsockname()[1])
    raise UsageError(f"the site cannot listen at {host}", why=why, mend="choose another --port, or leave it out")


def _write(folder: LocalSiteFolder, sections: Sections) -> None:
    heading = f"# `atoll serve` writes this file at each start. Put your settings into {folder.own_settings.name}.\n"
    replace_file(folder.config, (heading + _render(sections)).encode(), is_durable=False)


def _render(sections: Sections) -> str:
    lines = []
    for name, section in sections.items():
        lines += [f"[{name}]", *(f"{toml_value(key)} = {toml_value(value)}" for key, value in section.items())]
    return "\n".join([*lines, ""])
