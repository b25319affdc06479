"""Decides whether a command uses a login, and which. Every command runs this, so it imports almost nothing."""

import argparse
import os
import sys
from pathlib import Path

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.foundation.errors import UsageError

FROM_ENVIRONMENT = "$ATOLL_LOGIN"
"""Stands for the name of the login in that variable; no context can have it."""
CURRENT = "current"
DEFAULT_SOCKET = Path("/run/atoll/agent.sock")
"""Where the packaged unit puts it; a test compares it with the settings' own default."""


def logins_folder() -> Path:
    """Return the folder of this user's contexts and keys."""
    if given := os.environ.get("ATOLL_CONTEXTS"):
        return Path(given).absolute()
    base = os.environ.get("APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME")
    return Path(base or os.path.expanduser("~/.config"), "atoll")  # noqa: PTH111 - Path.home raises without a home


def exported_login() -> str:
    """Return the value of ``ATOLL_LOGIN``."""
    return os.environ.get("ATOLL_LOGIN", "")


def named_context(args: argparse.Namespace) -> str:
    """Return the login that an option or the environment asks for; empty if none does.

    Raises:
        UsageError: they contradict each other, or a variable is empty.
    """
    is_local = bool(getattr(args, "config", None) or getattr(args, "socket", None))
    if (given := getattr(args, "context", None)) is not None:
        if is_local:
            raise UsageError("--context does not go with --config or --socket", why="those name a site on this machine")
        return _require_value("--context", given)
    if is_local:
        return ""
    if "ATOLL_LOGIN" in os.environ:
        if "ATOLL_CONTEXT" in os.environ:
            raise UsageError("both ATOLL_LOGIN and ATOLL_CONTEXT are set", mend="unset one of them")
        _require_value("ATOLL_LOGIN", exported_login())
        return FROM_ENVIRONMENT
    return _require_value("ATOLL_CONTEXT", os.environ["ATOLL_CONTEXT"]) if "ATOLL_CONTEXT" in os.environ else ""


def chosen_context(args: argparse.Namespace) -> str:
    """Return the login that the command uses; empty if it uses a site on this machine.

    A packaged site comes before the current context, so that a login never redirects the scripts of a site.
    """
    if named := named_context(args):
        return named
    if getattr(args, "config", None) or getattr(args, "socket", None) or has_packaged_site():
        return ""
    return current_context()


def has_packaged_site() -> bool:
    """Whether commands without options use a site on this machine."""
    return os.path.exists(DEFAULT_CONFIG) or os.path.exists(DEFAULT_SOCKET)  # noqa: PTH110 - Path.exists may raise


def current_context() -> str:
    """Return the name that ``atoll login`` or ``atoll context use`` has chosen; empty if there is none."""
    try:
        return (logins_folder() / CURRENT).read_bytes().decode("ascii", "replace").strip()
    except OSError:
        return ""


def _require_value(source: str, value: str) -> str:
    """A pipeline whose secret is missing gets an empty variable, and must not fall back to another cluster."""
    if not value.strip():
        raise UsageError(f"{source} is empty", mend="give it a value, or leave it out")
    return value
