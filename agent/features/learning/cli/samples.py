"""``atoll label``, ``atoll dataset forget`` and ``release``: the samples that this site has collected."""

import argparse
import sys
from collections.abc import Mapping
from datetime import datetime

from agent.cli.shared.browser_link import open_page
from agent.cli.shared.client import UPLOAD_TIMEOUT_S, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.ledger_output import LedgerOutput
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, print_unanswered
from agent.drivers.system.feature_registry import load_part
from agent.features.learning.logic.answers import DatasetSites, Forgotten, OwnData
from agent.foundation.errors import AtollError, NotFound
from agent.wire.answers.page_links import PageLink
from agent.wire.answers.privacy import LedgerList, LedgerReport
from agent.wire.answers.status import Status

CONDITIONS = (
    "all",
    "before",
    "since",
    "id",
    "request",
    "source",
    "labeller",
    "where",
    "person",
    "unsearchable",
    "similar",
)
NOT_FOUND = (
    "NOT FOUND: nothing that was searched has this key, so this is no proof of an erasure. Check the key.\n"
    "  If it is right, the person was never in this dataset, or was deleted earlier."
)


def label(args: argparse.Namespace) -> int:
    """Open the labelling view of a data set."""
    client = admin_client(args)
    is_elsewhere = args.site and args.site != Status.read(client.get("/1/status")).name
    dataset = f"{args.dataset}@{args.site}" if is_elsewhere else args.dataset
    # This fails here, and not in the browser, if it does not collect. It skips all samples, so none counts as viewed.
    client.get(f"/1/samples/{dataset}", skip=str(1 << 62))
    if args.labeller is None:
        return open_page(args, f"{PageLink.read(client.post('/1/page')).url}/label/{dataset}")
    link = PageLink.read(client.post(f"/1/page/labeller/{dataset}", {"name": args.labeller}))
    url = f"{link.url}/label/{dataset}"
    if args.json:
        print_json({"url": url})
    else:
        print(f"{url}\nGive this link to {args.labeller}. It works once, for ten minutes.")
    return 0


def read_conditions(args: argparse.Namespace) -> Json:
    """Return the conditions of ``atoll dataset forget`` that were given."""
    given = {key: getattr(args, key) for key in CONDITIONS} | {"is_trial": args.dry_run}
    return {
        key: option.timestamp() if isinstance(option, datetime) else option
        for key, option in given.items()
        if option not in (None, False)
    }


def forget(args: argparse.Namespace) -> int:
    """Delete the samples that meet all given conditions."""
    body = read_conditions(args)
    done = Forgotten.read(
        admin_client(args).post(f"/1/samples/{args.dataset}/forget", body, timeout_s=UPLOAD_TIMEOUT_S)
    )
    if warning := done.warning:
        print(f"atoll: WARNING: {clean(warning)}", file=sys.stderr)
    has_matched = done.forgotten != 0 or any((done.waiting, done.in_memory, done.forgotten_elsewhere, done.events))
    unknown: list[str] = []
    if done.published is not None:  # a person is named, and the agent is not of an older release
        try:
            ledgers = LedgerList.read(admin_client(args).get("/1/privacy")).datasets
        except NotFound:  # its program keeps no ledgers
            ledgers = []
        done.ledger = next((ledger for ledger in ledgers if ledger.dataset == args.dataset), None)
        try:
            done.other_sites = DatasetSites.read(admin_client(args).get("/1/dataset-sites", dataset=args.dataset))
            unknown = [site for group in done.other_sites.unanswered for site in group.sites]
        except AtollError:  # the erasure is done, so it is reported even if the agent has stopped
            unknown = ["the other sites"]
    own = done.own_data
    may_stay = done.unsearchable or done.unclear_events or done.similar or (own and (own.rows or not own.is_complete))
    was_found = has_matched or done.was_found
    if args.json:
        print_json(done)
    else:
        _print_forgotten(args, done, has_matched=has_matched)
        _print_left(args, done)
        if done.other_sites:
            _print_other_sites(args.dataset, done.other_sites)
        if erasure := done.erasure:
            is_completed = was_found and not (may_stay or args.dry_run)
            print(f"This {'completes' if is_completed else 'is'} erasure {erasure} of the audit report.")
    if args.person is None:
        return 0
    if not (was_found or may_stay):
        print(NOT_FOUND, file=sys.stderr if args.json else sys.stdout)
    return conclude_report(also_lacks=unknown) or int(bool(may_stay) or not was_found)


def release(args: argparse.Namespace) -> int:
    """Unlock the samples that a backup has brought back."""
    admin_client(args).post(f"/1/samples/{args.dataset}/release")
    if args.json:
        print_json({"released": args.dataset})
    else:
        print(f"The samples of {args.dataset} can be used.")
    return 0


def _print_forgotten(args: argparse.Namespace, done: Forgotten, *, has_matched: bool) -> None:
    verb = "Would forget" if args.dry_run else "Forgot"
    count = done.forgotten
    if count is None:
        print(f"{verb} all samples of {args.dataset}.")
    elif has_matched:
        total = count + done.left
        print(f"{verb} {count} of {total} samples of {args.dataset}, {done.labelled} with a label.")
    elif done.was_repeated:
        print(f"The site has already erased this person from the restored samples of {args.dataset}.")
    elif not (done.own_data and done.own_data.is_all_data):
        print(f"Nothing matched: no sample or waiting request of {args.dataset} meets the conditions.")
    waiting = done.waiting or done.in_memory
    if waiting:
        print(f"{verb} {waiting} rows that wait for feedback.")
    for name, copies in (done.forgotten_elsewhere or {}).items():
        print(f"{verb} {copies} rows in dataset {name} too.")
    events = done.events
    if events:
        print(f"{verb} {events} events of streams, of which {done.undelivered_events} had not reached their sink.")
    if done.not_reached is not None:  # else the agent is of an older release
        verb = "Would empty" if args.dry_run else "Emptied"
        print(f"{verb} the logs of models, and of the jobs on these samples.")


def _print_other_sites(dataset: str, found: DatasetSites) -> None:
    if sites := found.sites:
        names = abridged(sites, ROWS_MAX)
        print(f"ONLY THIS SITE: {dataset} is also at {names}. Run the command there too, or add --fleet.")
    if others := found.with_other_datasets:
        print(f"ONLY THIS SITE: other datasets may have the person at {abridged(others, ROWS_MAX)}. Add --fleet.")
    print_unanswered(found.unanswered, f"UNKNOWN whether {dataset} is also at")


def _print_own_data(own: OwnData) -> None:
    table = f"the query on {own.path}" if own.has_query else own.path
    if own.rows:
        print(f"NOT COMPLETE: {table} still has {own.rows} rows of this person, and jobs go on using them.")
        print("  Atoll never changes your own data. Delete the rows there, then run this command again.")
    elif own.rows is None:
        print(f"NOT COMPLETE: {table} cannot be read, or lacks the column of the key; see atoll doctor.")
    elif similar := own.similar:
        print(f"NOT COMPLETE: {similar} rows of {table} have this key with other punctuation or leading zeros.")
        print("  If they are this person's, run this command again with the key as it is written there.")
    elif own.is_complete:
        print(f"Searched {table}: no row has this key.")
    else:
        print(f"NOT COMPLETE: no row of {table} has this key, but some lines have no key or are damaged.")


def _print_earlier_uses(ledger: LedgerReport, published: Mapping[str, str]) -> None:
    print("These may have used the person's rows, and their results stay:")
    for account in ledger.accounts:
        model = published.get(account.name.split()[0])  # the account of a cycle has more words than the job's id
        bound = "no noise" if account.epsilon is None else f"epsilon {account.epsilon} for a {account.unit}"
        print(f"  - {clean(account.name)}{f', for model {model}' if model else ''}: {bound}")
    load_part(LedgerOutput)().print_budget(ledger)


def _print_left(args: argparse.Namespace, done: Forgotten) -> None:
    rows = done.unsearchable
    if rows:
        lacking = f"the column {args.where[0]}" if args.where else "the key of a person"
        print(f"NOT COMPLETE: {rows} rows lack {lacking}, so they cannot be searched.")
        print("  Forget them by --request, or all of them by adding --unsearchable.")
    if similar := done.similar:
        print(f"NOT COMPLETE: {similar} rows have this key with other punctuation, accents or leading zeros.")
        print("  Add --similar erase if they are this person's, or else --similar keep.")
    events = done.unclear_events
    if events:
        print(f"NOT COMPLETE: {events} events of streams have another spelling of the key, or its number in a text.")
        print("  Add --similar for spellings. Forget the numbers of a source by adding --source NAME --unsearchable.")
    if done.own_data:
        _print_own_data(done.own_data)
    ledger = done.ledger
    if ledger and (ledger.accounts or ledger.is_in_doubt):
        _print_earlier_uses(ledger, done.published or {})

    print("This does not reach:")
    for dataset, count in (done.left_elsewhere or {}).items():
        print(f"  - {count} such rows in dataset {dataset}")
    for place in ["trained models"] if done.not_reached is None else done.not_reached:
        print(f"  - {place}")
