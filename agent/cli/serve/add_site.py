"""``atoll site add``: prints the command with which another machine becomes a site.

Its join token replaces no running site. The site of ``atoll serve`` admits nobody at first, so it is opened before.
"""

import argparse
import shlex
import sys
from dataclasses import replace

from agent.cli.serve.opening import SiteOpening, find_local_site
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.local_site_folder import LOCAL, LocalSiteFolder
from agent.cli.shared.output import clean, print_json, span
from agent.cli.shared.site_queries import list_members, read_status
from agent.cli.site.location_prompts import ask_country
from agent.config.announced_addresses import plan_addresses
from agent.config.field_validators import is_loopback
from agent.config.read import load
from agent.drivers.network.http_proxy import authority
from agent.foundation.errors import Refused, UsageError
from agent.logic.identity.join_tokens import SEEDS_MAX, Token, decode_token, encode_token
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction
from agent.wire.answers.enrolment import Enrolment
from agent.wire.answers.trust import CreatedToken


def add_site(args: argparse.Namespace) -> int:
    """Print the command for the new site. Everything is asked and checked before anything changes."""
    folder = find_local_site(args)
    client = admin_client(args)
    is_replacing = _check_name(client, args.name)
    own = read_status(client).jurisdiction
    if folder is None and (args.own_jurisdiction or args.own_name or args.passphrase_file or args.announce):
        raise UsageError(
            "--own-jurisdiction, --own-name, --passphrase-file and --announce are only for the site of `atoll serve`",
            mend="leave them out; `atoll site move` and [listen] announce change this site",
        )
    needs_own = folder is not None and own == LOCAL
    _ask_jurisdictions(args, client, "" if needs_own else own)
    if folder is not None:
        SiteOpening(args, folder, client).carry_out()

    place = {"region": args.region or read_status(client).region, "tier": args.tier, "jurisdiction": args.jurisdiction}
    created = _create_token(client, {"name": args.name, **place, "ttl_s": args.ttl})
    token = decode_token(created.token)
    if folder is not None:
        token = _with_other_interfaces(token, folder)
    if created.warning:
        print(f"warning: {clean(created.warning)}", file=sys.stderr)
    if is_replacing:
        print(f"warning: whoever joins with this token permanently replaces the site {args.name}", file=sys.stderr)
    text = encode_token(token)
    command = shlex.join(["atoll", "serve", "--join", text])
    addresses = [authority(*seed) for seed in token.seeds]
    if args.json:
        print_json({"name": args.name, **place, "token": text, "command": command, "addresses": addresses})
        return 0
    print(f"Within {span(args.ttl)}, run this on the machine that will be {args.name} ({args.jurisdiction}):")
    print(f"\n  {command}\n")
    print("It admits one machine. For a service of the Debian package, use the token with `sudo atoll join` instead.")
    print(f"Models and requests may then go to {args.jurisdiction}, unless a residency label keeps them away.")
    _print_network(token, folder, addresses)
    return 0


def _create_token(client: AdminClient, wanted: Json) -> CreatedToken:
    try:
        return CreatedToken.read(client.post("/1/tokens", {**wanted, "is_for_new_site": True}))
    except UsageError as error:
        if "unknown key 'is_for_new_site'" not in error.what:
            raise
    print(
        f"warning: the site runs an earlier release, so this token replaces any site that is called {wanted['name']}"
        " when it is used",
        file=sys.stderr,
    )
    return CreatedToken.read(client.post("/1/tokens", wanted))


def _check_name(client: AdminClient, name: str) -> bool:
    """Refuse the name of a running site, and return whether it is that of another."""
    states = {row.status for row in list_members(client) if row.name == name}
    if states - {"dead", "left"}:
        raise Refused(
            f"the cluster has a site called {name}",
            why="a machine that joined under this name would replace it",
            mend=f"choose another name; to start that site again, run `atoll serve --join {name}` on its machine",
        )
    return bool(states)


def _ask_jurisdictions(args: argparse.Namespace, client: AdminClient, own: str) -> None:
    """Complete and check the options; ``own`` is empty if this site has no jurisdiction yet."""
    missing = [] if own or args.own_jurisdiction else ["--own-jurisdiction COUNTRY for this machine"]
    missing += [] if args.jurisdiction else [f"--jurisdiction COUNTRY for {args.name}"]
    if missing and not (sys.stdin is not None and sys.stdin.isatty()):
        raise UsageError(
            "each site needs a jurisdiction",
            why="residency rules decide by it where models and requests may go, so it is never guessed",
            mend=f"give {' and '.join(missing)}, as a code such as DE",
        )
    zones = Enrolment.read(client.get("/1/enrolment")).zones
    if not own or args.own_jurisdiction:
        args.own_jurisdiction = parse_jurisdiction(args.own_jurisdiction or ask_country("at this machine"), zones)
    given = args.jurisdiction or ask_country(f"at {args.name}", own or args.own_jurisdiction)
    args.jurisdiction = parse_jurisdiction(given, zones)


def _with_other_interfaces(token: Token, folder: LocalSiteFolder) -> Token:
    """Add this machine's further addresses, because nobody knows in which of its networks the new site is.

    They are only hints: whoever answers there must still prove to be the token's issuer.
    """
    settings = load(folder.config)
    others = sorted(plan_addresses(settings).own().others, key=lambda host: ":" in host)  # more sites have IPv4
    seeds = dict.fromkeys((*token.seeds, *((host, settings.listen.mesh_port) for host in others)))
    return replace(token, seeds=tuple(seeds)[:SEEDS_MAX])


def _print_network(token: Token, folder: LocalSiteFolder | None, addresses: list[str]) -> None:
    if all(is_loopback(host) for host, _ in token.seeds):
        print(f"Only this machine can use it: the site has no address but {', '.join(addresses)}.")
        return
    print(f"It connects to {' or '.join(addresses)}.")
    if folder is not None:
        listen = load(folder.config).listen
        print(f"In a firewall here, open TCP and UDP port {listen.mesh_port} and TCP port {listen.data_port}.")
        print("If that machine knows this one by another address, as in a cloud, repeat this with --announce ADDRESS.")
