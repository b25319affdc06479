"""``atoll settings show``: each value with its origin."""

import argparse
import json
import sys

from agent.cli.shared.config_lookup import admin_client, config_path
from agent.cli.shared.output import clean, print_json, print_table
from agent.cli.shared.site_questions import SiteAsker
from agent.config.layers import DEFAULT
from agent.config.origins import with_origins
from agent.config.stored_documents import read_layers
from agent.foundation.errors import Unreachable
from agent.wire.answers.setting_origins import SettingOrigins
from agent.wire.questions import NOTHING, SETTINGS_ORIGINS


def show(args: argparse.Namespace) -> int:
    """Print the settings of this site or another."""
    found = _here(args) if args.site is None else SiteAsker(args, args.site).ask(SETTINGS_ORIGINS, NOTHING)
    if args.changed:
        found.settings = [row for row in found.settings if row.origin != DEFAULT]
    if args.json:
        print_json(found)
        return 0
    rows = []
    for row in found.settings:
        notes = [f"overrides {', '.join(row.overrides)}"] if row.overrides else []
        notes += ["after a restart"] if row.key in found.needs_restart else []
        value = "-" if row.value is None else json.dumps(row.value, ensure_ascii=False)
        rows.append((clean(row.key), clean("; ".join([row.origin, *notes])), clean(value)))
    print_table(("key", "origin", "value"), rows, nothing="Every setting has its default.")
    for reason in found.reasons:
        print(clean(reason))
    return 0


def _here(args: argparse.Namespace) -> SettingOrigins:
    try:
        return SettingOrigins.read(admin_client(args).get("/1/settings"))
    except Unreachable:
        if args.socket is not None:
            raise
    layers = read_layers(config_path(args))
    print("atoll: no agent responds; these are the settings of its next start", file=sys.stderr)
    return SettingOrigins(
        settings=list(with_origins(layers, is_for_operator=True)),
        needs_restart=[],
        reasons=[f"the settings '{name}' are refused here: {why}" for name, why in layers.refused.items()],
    )
