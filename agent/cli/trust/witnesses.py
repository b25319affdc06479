"""``atoll witnesses``: the sites that keep this site's revocations, erasures and privacy charges."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.wire.answers.witnesses import SkippedWait, Witnesses


def list_witnesses(args: argparse.Namespace) -> int:
    """Print each witness, and whether it is up to date."""
    answer = Witnesses.read(admin_client(args).get("/1/witnesses"))
    if args.json:
        print_json(answer)
        return 0
    if answer.is_waiting:
        print("this site was restored or damaged, and waits for its witnesses")
        states = {True: "has responded", False: "has not responded"}
    else:
        states = {True: "has the latest note", False: "has not acknowledged the latest note"}
        if not answer.sites:
            print("no witnesses: this site has nothing to keep, or no other site runs 0.5 or later")
    for site in answer.sites:
        print(f"{clean(site.name)} {states[site.is_current]}")
    return 0


def skip(args: argparse.Namespace) -> int:
    """Let a restored site serve although its witnesses have not answered."""
    answer = SkippedWait.read(admin_client(args).post("/1/witnesses/skip", {}))
    if args.json:
        print_json(answer)
    elif answer.was_waiting:
        print("this site serves again; what was revoked since its backup may be valid until a witness is back")
        print("check   atoll app token list, and atoll code list")
        print("then    atoll doctor names the budgets and samples that still wait")
    else:
        print("this site does not wait for its witnesses")
    return 0
