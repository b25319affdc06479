"""Where this site's settings, socket and keys are."""

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.client import AdminClient
from agent.foundation.errors import ConfigError, Unreachable

if TYPE_CHECKING:
    from agent.config.settings import SiteSettings

DEFAULT_SOCKET = Path("/run/atoll/agent.sock")
"""Where the packaged unit puts it; a test compares it with the settings' own default."""


def config_path(args: argparse.Namespace) -> Path:
    """The settings file: as given, else the packaged one."""
    given: Path | None = args.config
    return DEFAULT_CONFIG if given is None else given


def config_option(args: argparse.Namespace) -> str:
    """The ``--config`` option for commands that are suggested to the user; empty for the packaged settings."""
    return "" if args.config is None else f" --config {args.config}"


def own_config(args: argparse.Namespace) -> Path | None:
    """The absolute path of the settings file; None for the packaged file. A link is not resolved, as it may change."""
    path = config_path(args)
    return None if path == DEFAULT_CONFIG else path.absolute()


def settings(args: argparse.Namespace) -> "SiteSettings":
    """This site's settings.

    Raises:
        ConfigError: there are none, or they are wrong.
    """
    from agent.config.read import load  # noqa: PLC0415 - verbs with --socket do not need it

    return load(config_path(args))


def site_folders(args: argparse.Namespace) -> "SiteSettings":
    """As ``settings``, but only for finding the site's socket and keys.

    A running site keeps its settings while the file has an error, and programs that use ``agent.client`` go on too.
    """
    from agent.config.read import load_folders  # noqa: PLC0415 - verbs with --socket do not need it

    try:
        return settings(args)
    except ConfigError:
        found = load_folders(config_path(args)) if getattr(args, "tolerates_settings_errors", False) else None
        if found is None or not os.path.exists(found.admin_socket):  # noqa: PTH110 - Path.exists may raise
            raise
        return found


def effective_settings(args: argparse.Namespace) -> "SiteSettings":
    """As ``settings``, plus the settings that the site has taken from the catalog."""
    from agent.config.stored_documents import read_layers  # noqa: PLC0415 - cryptography, for few verbs

    return read_layers(config_path(args)).settings


def admin_client(args: argparse.Namespace) -> AdminClient:
    """A client of this site's agent: at ``--socket``, else where its settings say.

    Without ``--config`` a missing file is no error: an unpackaged agent may run with defaults.

    Raises:
        Unreachable: this machine has neither settings nor an agent.
    """
    given: Path | None = args.socket
    if given is not None:
        return AdminClient(given)
    if args.config is None and not DEFAULT_CONFIG.exists():
        if not DEFAULT_SOCKET.exists():
            raise Unreachable(
                "this machine is not a site yet",
                why=f"there is no {DEFAULT_CONFIG}, and no agent answers on {DEFAULT_SOCKET}",
                mend="`atoll init` creates a cluster, `atoll join TOKEN` joins one; "
                "if it should have joined automatically,"
                " `journalctl -u atoll-join` says why it did not; if an agent runs with other settings, "
                "name its --config",
            )
        return AdminClient(DEFAULT_SOCKET)
    return AdminClient(site_folders(args).admin_socket)
