"""``atoll code``: the operator reads the code of jobs and models, and decides whether it may run at this site.

With ``--fleet`` a reviewer does so for all sites that name the key.
"""

import argparse
import base64
import re
import sys
import time
from pathlib import Path

from agent.cli.shared.catalog_document_submission import admin_key_path, load_signer, submit_bodies
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, print_table, print_unanswered, size
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.foundation.ids import Digest
from agent.logic.identity.reviews import id_of, review
from agent.wire.answers.code import BundleContent, CodeDecision, CodeDryRun, CodeDryRuns, CodeList, CodeReview, CodeRow

SHOWN_CHARS = 12
TRIALS_S_MAX = 1800.0
"""The agent ends each trial after five minutes, and several jobs may have the code."""
APPROVAL_S = 30.0
"""How long an approval waits for the trials. At a terminal it always takes so long, since others see when it comes."""


def show_all(args: argparse.Namespace) -> int:
    """Print one row for each job and model with code, and for each approval without one."""
    answer = CodeList.read(admin_client(args).get("/1/code"))
    if args.json:
        print_json(answer)
        return 0
    rows = [
        (row.digest[:SHOWN_CHARS], used_by, row.author, dataset, _approval(row), state, reason)
        for row in answer.code
        for used_by, dataset, state, reason in _users(row)
    ]
    columns = ("digest", "job or model", "author", "dataset", "approved", "here", "why")
    print_table(columns, rows, nothing="No job or model has code of its own.")
    return 0


def _approval(row: CodeRow) -> str:
    state = "yes" if row.approved_at or row.approved_by else "no"
    state = "revoked" if row.refused else state
    names = ", ".join(review.name for review in row.reviews)
    return f"{state} (signed by {names})" if names else state


def _users(row: CodeRow) -> list[tuple[str, str, str, str]]:
    """Name, data set, state here and reason of all jobs and models with one code."""
    jobs = [(job.id, job.dataset, "preparing" if job.is_preparing else job.state, job.reason) for job in row.jobs]
    models = [(f"{model.name}:{model.version}", "", model.state, model.reason) for model in row.models]
    users = [
        (name, dataset, "waiting" if _awaits_approval(row, state, reason) else state, reason)
        for name, dataset, state, reason in (*jobs, *models)
    ]
    return users or [("", "", "", "")]


def _awaits_approval(row: CodeRow, state: str, reason: str) -> bool:
    """Whether the site refuses a job or model because nobody has decided on its code yet."""
    return state == "refused" and not row.refused and "not approved" in reason


def show(args: argparse.Namespace) -> int:
    """Print the source with line numbers, or write the files."""
    bundle = BundleContent.read(admin_client(args).get(f"/1/code/{args.digest}"))
    files = {file.path: base64.b64decode(file.content) for file in bundle.files}
    if args.out is not None:
        _write(args.out, files)
    if args.json:
        print_json(bundle)
    elif args.out is not None:
        print(f"wrote {len(files)} files to {args.out}")
    else:
        _print(bundle, files)
    return 0


def _write(folder: Path, files: dict[str, bytes]) -> None:
    try:
        folder.mkdir(parents=True)
        for name, content in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    except OSError as error:
        raise UsageError(
            f"the code cannot be written to {folder}",
            why=error.strerror or str(error),
            mend="name a directory that does not exist yet",
        ) from None


def _print(bundle: BundleContent, files: dict[str, bytes]) -> None:
    print(f"digest     {bundle.digest}")
    print(f"main file  {clean(bundle.main)}")
    print(f"needs      {clean(bundle.needs)}")
    for column, names in bundle.classes.items():
        print(f"classes    {clean(column)}: {clean(names)}")
    for column, name in bundle.types.items():
        print(f"type       {clean(column)}: {clean(name)}")
    print(f"arguments  {clean(bundle.arguments)}")
    if bundle.share:
        print(f"shares     {clean(bundle.share)} of the parameters")
    if bundle.processes > 1:
        print(f"processes  up to {clean(bundle.processes)} at a site")
    if bundle.time_column:
        print(f"rows       sorted by {clean(bundle.time_column)}")
    if bundle.group_column:
        print(f"rows       held out by {clean(bundle.group_column)}")
    for wheel in bundle.wheels:
        print(f"wheel      {clean(wheel.file)} ({size(wheel.bytes)}, SHA-256 {wheel.sha256})")
    for file in bundle.fitted:
        print(f"model      {clean(file.path)} (SHA-256 {file.sha256})")
    _print_files(files, bundle.main)


def _print_files(files: dict[str, bytes], main: str) -> None:
    for name, content in files.items():
        print(f"\n{clean(name)} ({size(len(content))})")
        if name.endswith(".safetensors") and name != main:
            continue
        # Where Python begins a new line, this does, so that no statement hides behind a comment.
        text = content.decode(errors="replace").removesuffix("\n")
        lines = re.split(r"\r\n|\r|\n", text)
        for number, line in enumerate(lines, start=1):
            print(f"{number:5}  {clean(line.expandtabs()) if line else ''}".rstrip())


def try_code(args: argparse.Namespace) -> int:
    """Run the code on this site's rows for each job with ``epsilon``; 1 unless it works on all."""
    found = _run_trials(args, TRIALS_S_MAX)
    if not found.jobs:
        raise NotFound(
            "no open job with epsilon may use this code on a dataset of this site",
            mend="atoll code list shows the jobs; those without epsilon report their failures themselves",
        )
    if args.json:
        print_json(found)
    else:
        _print_trials(found.jobs)
    return int(any(job.result != CheckResult.PASSED for job in found.jobs))


def _run_trials(args: argparse.Namespace, timeout_s: float) -> CodeDryRuns:
    return CodeDryRuns.read(admin_client(args).post("/1/code/try", {"digest": args.digest}, timeout_s))


def _print_trials(jobs: list[CodeDryRun]) -> None:
    for job in jobs:
        print(clean(f"{job.id} on {job.dataset}: {CheckResult(job.result).text}: {job.reason}"))
        if job.example:
            print(clean(f"  first error: {job.example}"))


def _show_trials(args: argparse.Namespace) -> list[str]:
    """Print the trials that belong to an approval, and return their results."""
    try:
        jobs = _run_trials(args, APPROVAL_S).jobs
    except AtollError as error:  # an older agent, for one
        why = clean(error.why or error.what)
        print(f"atoll: the dry run on this site's rows has no result ({why}); see atoll code try", file=sys.stderr)
        return []
    _print_trials(jobs)
    return [job.result for job in jobs]


def approve(args: argparse.Namespace) -> int:
    """Allow the code at this site; a person first learns whether it would spend privacy budget in vain."""
    if args.fleet or args.json or args.key is not None:
        return _decide(args, "approve")
    if sys.stdin is None or not (sys.stdin.isatty() and sys.stdout.isatty()):
        # The approval comes first, or the time at which the site joins would depend on its rows.
        _decide(args, "approve")
        if CheckResult.FAILED in _show_trials(args):
            print(f"to save the rest of the privacy budget, run: atoll code revoke {args.digest[:SHOWN_CHARS]}")
        return 0
    # A script may have a terminal too, so nothing is asked or read.
    approve_at = time.monotonic() + APPROVAL_S
    if results := _show_trials(args):
        if CheckResult.FAILED in results:
            print("Failing rows teach the model nothing, but the budget is spent.")
        left_s = max(0.0, approve_at - time.monotonic())
        print(f"The code will be approved in {left_s:.0f} s; press Ctrl-C to cancel.", flush=True)
        time.sleep(left_s)  # only this command waits
    return _decide(args, "approve")


def revoke(args: argparse.Namespace) -> int:
    """Stop the code at this site, and run it no more."""
    return _decide(args, "revoke")


def _decide(args: argparse.Namespace, word: str) -> int:
    if args.fleet:
        return _sign(args, is_approved=word == "approve")
    if args.key is not None:
        raise UsageError(
            "a key is for signing code as a reviewer",
            mend="add --fleet; or leave out the key to decide for this site alone",
        )
    decided = CodeDecision.read(admin_client(args).post(f"/1/code/{word}", {"digest": args.digest}))
    if warning := decided.warning:
        print(f"atoll: WARNING: {clean(warning)}", file=sys.stderr)
    if args.json:
        print_json(decided)
        return 0
    print(f"code {decided.digest[:SHOWN_CHARS]} is {word}d at this site")
    _print_consequences(decided)
    return 0


def _print_consequences(decided: CodeDecision) -> None:
    for job in decided.jobs:
        if job.state == "allowed":
            print(f"{clean(job.id)}: this site takes part")
        elif job.is_preparing:
            print(f"{clean(job.id)}: getting ready to take part: {clean(job.reason)}")
        elif job.state == "refused":
            print(f"{clean(job.id)}: this site does not take part: {clean(job.reason)}")
    for model in decided.models:
        named = f"{clean(model.name)}:{clean(model.version)}"
        if model.state == "refused":
            print(f"{named}: this site does not serve it: {clean(model.reason)}")
        elif model.state == "ready":
            print(f"{named}: this site serves it")
        elif model.state != "elsewhere":
            print(f"{named}: this site will load it; `atoll status` shows the result")


def _sign(args: argparse.Namespace, *, is_approved: bool) -> int:
    args.admin_key = args.key
    if not (path := admin_key_path(args)).exists():
        raise UsageError(f"there is no key at {path}", mend="give the key of a reviewer or an admin with --key FILE")
    signer, client = load_signer(args), admin_client(args)
    before = CodeReview.read(client.get(f"/1/reviews/{args.digest}"))
    digest, key = before.digest, signer.public_key().public_bytes_raw()
    short = digest[:SHOWN_CHARS]
    if not digest.startswith(args.digest):
        raise UsageError(f"the site names other code than {args.digest}")
    asked = {"digest": digest, "key": id_of(key).hex(), "approved": is_approved}
    client.post("/1/reviews", asked)  # only for its refusals: what is signed is made here
    submit_bodies(client, signer, [review(Digest(bytes.fromhex(digest)), key, is_approved=is_approved)])
    if args.json:
        print_json({"digest": digest, "approved": is_approved, "public": key.hex()})
        return 0
    if not is_approved:
        print(f"your signature on code {short} is withdrawn; sites that needed it stop the code")
        return 0
    print(f"code {short} is signed; it counts at the sites whose [review] reviewers have the key {key.hex()}")
    waiting = before.waiting
    for why, sites in (
        ("have revoked it", [site for site in waiting if site.refused]),
        ("name no reviewers", [site for site in waiting if not (site.refused or site.missing)]),
    ):
        if sites:
            names = abridged([clean(site.site) for site in sites], ROWS_MAX)
            print(f"it does not count at these sites, whose operators {why}: {names}")
    print_unanswered(before.unanswered, "it is not known whether it counts at")
    return 0
