"""What an optional feature declares in its ``manifest.py``. Each field is an extension point of the core.

Every command imports all manifests, so a manifest imports only this module. It names code with a ``Reference``, which
is imported by the process that needs it.
"""

from typing import NamedTuple, TypeAlias

Reference: TypeAlias = str
"""``module:name`` below the feature's folder, such as ``daemon.feature:wire_alerts``."""


class Verb(NamedTuple):
    """The first word of some of a feature's commands, and its place in ``atoll --help``."""

    name: str
    group: str
    """A title in ``GROUPS`` of ``agent.cli.shared.help_text``."""
    before: str = ""
    """The core's verb that follows it in the group; empty: it comes last."""
    meanings: str = ""
    """The words that people try for it, separated by blanks."""
    has_own_parser: bool = False
    """Its function gets all further words untouched, as ``args.arguments``."""


class Commands(NamedTuple):
    """A feature's part of the command line."""

    table: str = ""
    """The path of its ``commands.txt`` below the feature's folder. Each function in there is a ``Reference``."""
    verbs: tuple[Verb, ...] = ()
    """The verbs that the table adds."""
    need_linux: tuple[Reference, ...] = ()
    """The functions that set up, run or examine a site on this machine."""


class Manifest(NamedTuple):
    """What a feature adds to the core."""

    requires: tuple[str, ...] = ()
    """The features that it imports. They come before it in the list, so there is no cycle."""
    commands: Commands = Commands()
