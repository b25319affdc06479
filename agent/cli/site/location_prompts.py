"""Asks somebody at a terminal what a new site is called and where it is."""

import argparse
import re
import socket
import sys
from collections.abc import Callable

from agent.cli.shared.argument_types import TIERS, address, label, name
from agent.foundation.countries import meant

REGION = "main"
"""For whoever has no regions yet."""


def ask_place(args: argparse.Namespace) -> None:
    """Ask for the name, region, tier and jurisdiction that the command line has left out."""
    args.name = args.name or _answer("Name of this site", name, host_as_name())
    args.region = args.region or _answer("Region, a part of your network", name, REGION)
    args.tier = args.tier or _answer(f"Tier ({', '.join(TIERS)})", _tier, TIERS[0])
    args.jurisdiction = args.jurisdiction or ask_country("here")


def ask_country(where: str, default: str = "") -> str:
    """Ask for the jurisdiction of a site."""
    return _answer(f"Country whose law applies {where}", _country, default)


def ask_address(own: str) -> list[str]:
    """Ask for the public name of a machine that has only the private address ``own``; the answer may be empty."""
    print(
        f"This machine has the private address {own}. Sites in other networks need its public name or"
        " address,\nsuch as hub.example.org. Leave this empty if all sites share this network.",
        file=sys.stderr,
    )
    given = _answer("Others reach this machine at", lambda text: text and address(text), "")
    return [given] if given else []


def ask_yes_or_no(question: str) -> bool:
    """Ask until the answer is clear; an empty one means no."""
    return _answer(question, _yes_or_no, "no") == "yes"


def _answer(question: str, parse: Callable[[str], str], default: str) -> str:
    while True:
        print(f"{question}{f' [{default}]' if default else ''}: ", end="", file=sys.stderr, flush=True)
        line = sys.stdin.readline()
        if not line:
            raise KeyboardInterrupt
        try:
            return parse(line.strip() or default)
        except argparse.ArgumentTypeError as error:
            print(f"  {error}", file=sys.stderr)


def _tier(text: str) -> str:
    if text not in TIERS:
        raise argparse.ArgumentTypeError(f"{text!r} is not a tier")
    return text


def _yes_or_no(text: str) -> str:
    for word in ("yes", "no"):
        if text.lower() in (word, word[0]):
            return word
    raise argparse.ArgumentTypeError("answer yes or no")


def _country(text: str) -> str:
    return label(meant(text) or text)


def host_as_name() -> str:
    """This machine's name in the form of a site's name."""
    host = socket.gethostname().partition(".")[0].lower()
    return re.sub(r"[^a-z0-9_-]", "-", host).strip("-_")[:64]
