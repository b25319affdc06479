"""``atoll join --from``: a site of ``atoll serve`` that is in a cluster becomes a regular site, such as a service.

It keeps its keys, its place and its ports, so the other sites see only a restart.
"""

import argparse
import shlex
from pathlib import Path

from agent.cli.shared.config_lookup import config_option, config_path
from agent.cli.shared.output import print_json
from agent.cli.shared.service_user import adopt
from agent.cli.site import local_site_takeover as takeover
from agent.cli.site.consent_prompts import choose_consents
from agent.cli.site.new_site_files import (
    add_settings,
    all_or_nothing,
    announce_setting,
    check_machine,
    describe_member,
    keep_root_certificate,
    make_state_dir,
    planned_settings,
    start_or_advise,
)
from agent.drivers.system import keystore
from agent.foundation.errors import UsageError
from agent.foundation.state_entries import StateFolder


def move_member(args: argparse.Namespace, source: Path) -> int:
    """Move the site in ``source`` to the usual places, and start it if Atoll is installed as a package.

    Raises:
        UsageError: it is in no cluster, or still runs.
        ConfigError: this machine has a regular site already, or the files cannot be copied.
    """
    if args.token is not None:
        raise UsageError("--from takes no token", why="the site keeps its keys", mend="leave the token out")
    config = config_path(args)
    with takeover.stopped_local_site(source) as folder:
        if not takeover.is_in_cluster(folder):
            raise UsageError(
                f"the site in {source} is in no cluster yet",
                mend=f"make it a first site: atoll init --from {shlex.quote(str(source))}{config_option(args)}",
            )
        keys = keystore.load(folder.state / StateFolder.IDENTITY)
        name = keys.identity.claims.name
        carried = takeover.carried_settings(folder, args)
        settings = planned_settings(args, carried)
        notes = check_machine(args, settings)
        consents = choose_consents(args)
        with all_or_nothing(settings.identity_dir, config):
            make_state_dir(settings)
            is_written = takeover.write_carried_settings(config, name, settings, carried)
            takeover.copy_state(folder, settings, keystore.load)
            keep_root_certificate(keys.root, config)
            adopt(settings, config)
        notes += add_settings(config, announce_setting(args) | consents)
        notes += takeover.finish_takeover(folder, config, {} if is_written else carried)
    if args.json:
        print_json({"site": keys.site.hex(), "name": name, "cluster": keys.cluster.hex(), "config": str(config)})
    else:
        print(describe_member(keys))
        print(f"state      moved to {settings.state_dir}")
        print(f"settings   {config}")
    start_or_advise(args, notes)
    return 0
