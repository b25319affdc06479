"""What the operator of a new site allows the cluster: asked once, or given by a flag, and kept in the site's file."""

import argparse
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

from agent.cli.shared.config_lookup import config_path
from agent.cli.site.location_prompts import ask_yes_or_no
from agent.config.read import text_of
from agent.foundation.errors import UsageError
from agent.foundation.toml_writing import toml_value


class Consent(NamedTuple):
    """One thing that a site refuses unless its operator allows it."""

    flag: str
    setting: str
    if_allowed: bool
    """The value of the setting that allows it."""
    consequence: str
    question: str


CONSENTS = (
    Consent(
        flag="--allow-upgrades",
        setting="upgrades.needs_consent",
        if_allowed=False,
        consequence="With the Debian package, an upgrade runs as root. An admin who may install any package can read\n"
        "all data here. Otherwise, each upgrade waits until you consent to it.",
        question="May admins upgrade this site without asking?",
    ),
    Consent(
        flag="--allow-plain-updates",
        setting="training.plain_updates",
        if_allowed=True,
        consequence="Secure aggregation needs three sites that train. Without it, another site sees this site's\n"
        "updates, which can reveal rows of its datasets.",
        question="May jobs train here without secure aggregation?",
    ),
)


def choose_consents(args: argparse.Namespace, *, may_ask: bool = True) -> dict[str, object]:
    """Return the settings that the flags and the answers mean. What the site's file already says is not asked.

    Raises:
        UsageError: a flag contradicts the file.
    """
    config = config_path(args)
    # A program that captures the output shows the question to nobody, and would wait for ever.
    is_asking = may_ask and not args.json and all(stream and stream.isatty() for stream in (sys.stdin, sys.stderr))
    chosen: dict[str, object] = {}
    for consent in CONSENTS:
        answer = vars(args)[consent.flag.removeprefix("--").replace("-", "_")]
        written = _read_value(config, consent.setting)
        if answer is not None:
            is_allowed = answer == "yes"
        elif is_asking and written is None:
            print(consent.consequence, file=sys.stderr)
            is_allowed = ask_yes_or_no(consent.question)
        else:
            continue
        value = consent.if_allowed if is_allowed else not consent.if_allowed
        if written not in (None, value):
            raise UsageError(
                f"{consent.flag} {answer} contradicts {config}",
                why=f"it says {consent.setting} = {toml_value(written)}",
                mend="change the file, or leave the option out",
            )
        chosen[consent.setting] = value
    return chosen


def _read_value(config: Path, setting: str) -> object:
    """Return None if the file leaves the setting at its default. The file has been checked."""
    section, key = setting.split(".")
    return tomllib.loads(text_of(config)).get(section, {}).get(key) if config.exists() else None
