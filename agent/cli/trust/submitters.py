"""``atoll submitter``: whose key may submit training jobs, and sign nothing else."""

import argparse
from dataclasses import replace
from functools import partial

from agent.cli.shared.catalog_document_submission import find_bodies, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json, print_table
from agent.cli.shared.publisher_keys import PublisherDocuments
from agent.cli.trust.admins_and_jurisdictions import public_key
from agent.cli.trust.log_files import from_agent
from agent.cli.trust.takeover import Takeover, rows_of
from agent.foundation.errors import NotFound, RemoteFault, UsageError
from agent.logic.identity.certificates import key_id
from agent.logic.identity.publishers import find_holder, holders_in
from agent.logic.identity.submitters import author_of
from agent.wire.catalog_documents import Submitter


def add(args: argparse.Namespace) -> int:
    """Let a key submit jobs, at every site."""
    public = public_key(args.key)
    signer, client = load_signer(args), admin_client(args)
    known = {submitter.name: submitter for submitter in _known(client)}.get(args.name)
    if known is not None and known.is_active and known.key != public.public_bytes_raw():
        raise UsageError(
            f"{args.name} submits jobs with another key already",
            mend=f"remove that key first: atoll submitter remove {args.name}; or choose another name",
        )
    if holder := find_holder(key_id(public), holders_in(PublisherDocuments(client))):
        raise UsageError(
            f"this is a key of the publisher {holder.name}",
            why="as a submitter's, its jobs could publish any model",
            mend=f"atoll publisher change {holder.name} --jobs lets it submit jobs within its limits",
        )
    if known is None or not known.is_active:
        submit_bodies(client, signer, [Submitter("submitter", args.name, public.public_bytes_raw())])
    if args.json:
        print_json({"name": args.name, "key": key_id(public).hex()})
        return 0
    print(f"{args.name} may submit training jobs and nothing else, as soon as the sites hear of it")
    print("next       where the key is: atoll job submit FILE --admin-key KEY")
    return 0


def remove(args: argparse.Namespace) -> int:
    """Let a key submit no more; its jobs go on, in the name of the admin who removes it."""
    signer, client = load_signer(args), admin_client(args)
    known = {submitter.name: submitter for submitter in _known(client)}.get(args.name)
    if known is None:
        raise NotFound(f"nobody called {args.name} submits jobs", mend="see atoll submitter list")
    takeover = Takeover(client, from_agent(client).log.signers() if args.review else {}, [author_of(known)])
    removal = partial(submit_bodies, client, signer, [replace(known, is_active=False)])
    steps = takeover.around(args, signer, removal) if known.is_active else []
    kept = sum(step.kept is not None for step in steps)
    if args.json:
        print_json({"name": args.name, "jobs": kept, "documents": rows_of(steps)})
    else:
        print(f"{args.name} may no longer submit jobs; jobs that are kept: {kept}")
    return 0


def list_all(args: argparse.Namespace) -> int:
    """Print who may submit jobs."""
    rows = [
        {"name": submitter.name, "key": author_of(submitter).hex(), "is_active": submitter.is_active}
        for submitter in _known(admin_client(args))
    ]
    if args.json:
        print_json({"submitters": rows})
        return 0
    print_table(
        ("name", "key", "state"),
        [(row["name"], str(row["key"])[:16], "may submit" if row["is_active"] else "removed") for row in rows],
        nothing="Only admins submit jobs; `atoll submitter add NAME PUBLIC` allows others to.",
    )
    return 0


def is_submitter(client: AdminClient, author: bytes) -> bool:
    """Whether a key may submit jobs without being an admin's."""
    try:
        return any(submitter.is_active and author_of(submitter) == author for submitter in _known(client))
    except (UsageError, RemoteFault):
        return False  # an agent of an older version, which is about to be restarted


def _known(client: AdminClient) -> list[Submitter]:
    return find_bodies(client, Submitter, "submitter")
