"""Says what depends on something before it is removed."""

import argparse
import sys
import time
from collections.abc import Sequence

from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import abridged
from agent.foundation.errors import NotFound, RemoteFault, UsageError

NAMES_SHOWN_MAX = 20
PAUSE_S = 15
"""Time to read a few warnings."""

_OF_A_SITE = {
    "only_copies": "no other running site has the files of {names}; to keep them, first deploy them at another site"
    " (atoll apply), or else push them again later",
    "only_served": "no other site serves {names}",
    "committees": "it votes in the jobs {names}",
    "renewals": "it is the only issuer, so these sites cannot renew their certificates without it: {names}"
    " (atoll issuer add NAME)",
    "guests": "it is the only site that these can call: {names}",
}


def warn_first(args: argparse.Namespace, warnings: Sequence[str]) -> None:
    """Print the warnings, and give a person time to stop the command.

    It asks nothing: a script that is started at a terminal has that terminal as its input, and would wait for ever.
    """
    if warnings and hasattr(args, "confirm"):  # the web UI runs the command, and has a person to ask
        args.confirm(warnings)
        return
    for text in warnings:
        print(f"atoll: WARNING: {text}", file=sys.stderr)
    if warnings and not (args.yes or args.json) and sys.stdin.isatty():
        print(f"atoll: going on in {PAUSE_S} s; Ctrl-C stops, and changes nothing", file=sys.stderr)
        time.sleep(PAUSE_S)


def warn_of_site(args: argparse.Namespace, client: AdminClient, name: str, site: str = "") -> Json:
    """As ``warn_first``, for the site with this id in hex, or this one; returns what depends on it."""
    try:
        found = client.get("/1/dependents", site=site)
    except (NotFound, UsageError, RemoteFault):
        return {}  # an agent of an earlier release
    warn_first(args, warnings_of(name, found))
    return found


def warnings_of(name: str, found: Json) -> list[str]:
    """Return a warning for each kind of thing that depends on a site; ``found``: the answer of ``/1/dependents``."""
    return [
        f"{name}: {text.format(names=abridged(found[key], NAMES_SHOWN_MAX))}"
        for key, text in _OF_A_SITE.items()
        if found[key]
    ]
