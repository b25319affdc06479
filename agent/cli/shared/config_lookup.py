"""Where this site's settings, socket and keys are, or which login stands in for them."""

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.client import AdminClient
from agent.cli.shared.context_choice import (
    DEFAULT_SOCKET,
    chosen_context,
    current_context,
    has_packaged_site,
    named_context,
)
from agent.cli.shared.help_text import list_feature_verbs
from agent.cli.shared.local_site_advice import note_unused_sites, raise_if_site_exists
from agent.cli.shared.local_site_folder import find_running_config
from agent.cli.shared.reporting import note
from agent.foundation.errors import ConfigError, Unreachable, UsageError

if TYPE_CHECKING:
    from agent.cli.shared.contexts import Context
    from agent.config.settings import SiteSettings

CREATE_OR_RUN_A_SITE = ("init", "join", "run")
"""These verbs never mean the site of ``atoll serve``, nor do those of features that create a site."""
NO_SITE_ADVICE = """\
`atoll serve FILE` or `atoll serve hf:OWNER/NAME` serves a model on this machine
`atoll init` creates a cluster, `atoll join TOKEN` joins one, and `atoll login` uses one from here
if an agent runs with other settings, name its --config
if this machine should have joined by itself, `journalctl -u atoll-join` says why it did not"""


def config_path(args: argparse.Namespace) -> Path:
    """The settings file: as given, else the packaged one, else that of a running ``atoll serve``."""
    if context := named_context(args):
        raise _needs_site(context)
    given: Path | None = args.config
    if given is not None:
        return given
    creating = (verb.name for verb in list_feature_verbs() if verb.creates_site)
    if getattr(args, "verb", "") in (*CREATE_OR_RUN_A_SITE, *creating) or has_packaged_site() or current_context():
        return DEFAULT_CONFIG
    return find_running_config() or DEFAULT_CONFIG


def is_default_site(config: Path) -> bool:
    """Whether commands without options use the site with these settings."""
    try:
        return config_path(argparse.Namespace(config=None)) == config
    except UsageError:  # the environment names a login
        return False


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

    if context := chosen_context(args):
        raise _needs_site(context)
    return load(_find_settings_file(args))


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

    if context := chosen_context(args):
        raise _needs_site(context)
    return read_layers(_find_settings_file(args)).settings


def admin_client(args: argparse.Namespace) -> AdminClient:
    """A client of the chosen login, or of this site's agent: at ``--socket``, else where its settings say.

    Without ``--config`` a missing file is no error: an unpackaged agent may run with defaults.

    Raises:
        Unreachable: this machine has neither settings nor an agent.
    """
    if context := chosen_context(args):
        from agent.cli.shared.login_client import LoginClient  # noqa: PLC0415 - cryptography, for logins

        stored = login_context(context)
        if not named_context(args) and (local := find_running_config()):
            note(f"atoll: using the login {context}; for the site of `atoll serve`, add --config {local}")
        return LoginClient(stored.invitation, stored.key)
    given: Path | None = args.socket
    if given is not None:
        return AdminClient(given)
    if args.config is None and not config_path(args).exists():
        if not DEFAULT_SOCKET.exists():
            raise_if_site_exists(Unreachable)
            raise Unreachable(
                "this machine is not a site yet",
                why=f"there is no {DEFAULT_CONFIG}, and no agent responds on {DEFAULT_SOCKET}",
                mend=NO_SITE_ADVICE,
            )
        return AdminClient(DEFAULT_SOCKET)
    if args.config is None and not has_packaged_site():
        note_unused_sites()
    return AdminClient(site_folders(args).admin_socket)


def login_context(name: str) -> "Context":
    """Read the login that ``chosen_context`` has named."""
    from agent.cli.shared.contexts import load_context  # noqa: PLC0415 - cryptography, for logins

    return load_context(name)


def _find_settings_file(args: argparse.Namespace) -> Path:
    path = config_path(args)
    if args.config is None and path == DEFAULT_CONFIG and not has_packaged_site():
        raise_if_site_exists(ConfigError)
    return path


def _needs_site(context: str) -> UsageError:
    return UsageError(
        "this works only at a site",
        why=f"it needs the site's own files, and the command uses the login {context}",
        mend="run it there; for a site on this machine, give its --config",
    )
