"""``atoll init``: the keys of a new cluster, and the settings of its first site."""

import argparse
import shlex
import sys
from functools import partial

from agent.cli.shared.config_lookup import config_option, config_path
from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.cli.shared.output import print_json
from agent.cli.shared.passphrase import new_passphrase
from agent.cli.shared.service_user import adopt
from agent.cli.site.consent_prompts import choose_consents
from agent.cli.site.local_site_takeover import (
    carried_settings,
    describe_models,
    finish_takeover,
    is_in_cluster,
    stopped_local_site,
    take_over,
    write_carried_settings,
)
from agent.cli.site.location_prompts import ask_address, ask_place
from agent.cli.site.new_site_features import set_up_features
from agent.cli.site.new_site_files import (
    add_settings,
    all_or_nothing,
    announce_setting,
    check_machine,
    keep_root_certificate,
    make_state_dir,
    planned_settings,
    start_or_advise,
    write_settings,
)
from agent.config.announced_addresses import plan_addresses
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import found_cluster
from agent.foundation.countries import folded
from agent.foundation.errors import UsageError
from agent.logic.identity.claims import check_place
from agent.logic.identity.jurisdiction_parsing import check_labels, parse_jurisdiction


def init(args: argparse.Namespace) -> int:
    """Found a cluster whose first site is this machine, and say what to do next.

    Raises:
        UsageError: its jurisdiction is not in the cluster's vocabulary.
        ConfigError: this machine is a site already, or the settings are wrong.
    """
    if (source := vars(args)["from"]) is None:
        return _found(args, None)
    if args.jurisdictions:
        raise UsageError("--from takes no --jurisdictions", mend="set them afterwards with `atoll trust jurisdictions`")
    with stopped_local_site(source) as local_site:
        if is_in_cluster(local_site):
            raise UsageError(
                f"the site in {source} is in a cluster already",
                mend=f"move it with `atoll join --from {shlex.quote(str(source))}{config_option(args)}`",
            )
        return _found(args, local_site)


def _found(args: argparse.Namespace, local_site: LocalSiteFolder | None) -> int:
    # A script that gives every option may run at a terminal too, and must not wait for an answer.
    is_asking = None in (args.name, args.region, args.tier, args.jurisdiction, args.passphrase_file)
    is_asking = is_asking and sys.stdin is not None and sys.stdin.isatty()
    ask_place(args)
    check_labels(args.jurisdictions)
    vocabulary = tuple(dict.fromkeys(map(folded, args.jurisdictions)))
    jurisdiction = parse_jurisdiction(args.jurisdiction, vocabulary)
    if vocabulary and jurisdiction not in vocabulary:
        raise UsageError(
            f"jurisdiction {jurisdiction} is not in --jurisdictions",
            why="every site of the cluster, including this one, must be in one of them",
            mend="add it to --jurisdictions",
        )
    tier = check_place(args.name, args.region, args.tier, jurisdiction, tuple(args.roles))
    carried = {} if local_site is None else carried_settings(local_site, args)
    settings = planned_settings(args, carried)
    config = config_path(args)
    notes = check_machine(args, settings)
    private = plan_addresses(settings).only_private()
    if private and is_asking:
        args.announce, private = ask_address(private), ""
    consents = choose_consents(args, may_ask=is_asking)
    secret = new_passphrase(args.passphrase_file)  # last, so that nobody types it in vain
    with all_or_nothing(settings.identity_dir, config):
        make_state_dir(settings)
        if local_site is None:
            is_written = write_settings(args, {"site.name": args.name, "site.state_dir": settings.state_dir})
        else:
            is_written = write_carried_settings(config, args.name, settings, carried)
        found = (
            partial(found_cluster, settings.identity_dir, now=wall(), jurisdictions=vocabulary)
            if local_site is None
            else partial(take_over, local_site, settings)
        )
        result = found(
            name=args.name,
            region=args.region,
            tier=tier,
            jurisdiction=jurisdiction,
            roles=tuple(dict.fromkeys(args.roles)),
            passphrase=secret,
        )
        keep_root_certificate(result.keys.root, config)
        remarks = set_up_features(config, settings) if is_written and local_site is None else []
        adopt(settings, config)
    notes += add_settings(config, announce_setting(args) | consents)
    if local_site is not None:
        remarks += describe_models(local_site)
        notes += finish_takeover(local_site, config, {} if is_written else carried)
    keys = result.keys
    if args.json:
        print_json(
            {
                "site": keys.site.hex(),
                "name": args.name,
                "cluster": keys.cluster.hex(),
                "root_key": str(result.root_key),
                "admin_key": str(result.admin_key),
                "config": str(config),
            }
        )
        start_or_advise(args, notes, remarks)
        return 0
    print(f"founded cluster {keys.cluster.hex()[:16]} with site {args.name} ({keys.site.hex()[:8]})")
    if is_written:
        print(f"settings   {config}")
    print(f"root key   {result.root_key}")
    print("           move it and root.pem, which is beside it, to offline media now. You need both only to")
    print("           change issuers, admins and jurisdictions, or to recover the last issuer")
    print(f"admin key  {result.admin_key}")
    if private:
        print(f"note       {private} is a private address. For sites in other networks to join, set")
        print(f'           [listen] announce = ["PUBLIC NAME OR ADDRESS"] in {config}')
    start_or_advise(args, notes, remarks)
    print(f"then       atoll token create{config_option(args)} --name NAME --region R --tier T --jurisdiction J")
    return 0
