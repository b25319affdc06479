"""``atoll job submit``: a job file becomes a signed document."""

import argparse
import json
import re
import sys
from contextlib import ExitStack
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.bundles.wheel_locking import locked_wheels, wheels_folder
from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.checks_without_data import check_without_data, foreseen_differences
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.detector_recipe import lost_classes
from agent.cli.jobs.noise_cost import WHOLE_SITES
from agent.cli.jobs.replaced_version import replaced_version
from agent.cli.jobs.start_matching import match_start
from agent.cli.jobs.start_parameters import Start, check_start_fits, prepared_start
from agent.cli.jobs.statistics_for_code import note_job, with_statistics_of_sites
from agent.cli.jobs.status import ENDED, follow
from agent.cli.shared.catalog_document_submission import (
    check_can_publish,
    find_bodies,
    load_signer,
    submit_bodies,
    unpack_body,
)
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import read_text
from agent.cli.trust.submitters import is_submitter
from agent.federation.job_spec import parse_job_spec
from agent.federation.job_spec_code_keys import BUNDLED
from agent.federation.job_spec_detector_keys import with_detector_code
from agent.foundation.errors import UsageError
from agent.foundation.toml_reading import parse_toml
from agent.identity.certificates import key_id
from agent.identity.submitters import own_job_id
from agent.wire.catalog_documents import Job

FILE_BYTES_MAX = 1 << 20
OLDER_AGENT = "this site still runs an older Atoll, so the classes may not get their weights; restart it first"


def submit(args: argparse.Namespace) -> int:
    """Check the file, let the site choose id and committee, sign, submit."""
    with ExitStack() as temporary:
        return _submit(args, temporary)


def _warn(*warnings: str | None) -> None:
    for warning in filter(None, warnings):
        print(f"atoll: {clean(warning)}", file=sys.stderr)


def _standing_jobs(client: AdminClient, name: str, suffix: str) -> list[Job]:
    """Return the standing jobs of this name that have not ended. ``suffix`` ends the ids of a submitter's own jobs."""
    pattern = re.compile(rf"{re.escape(name)}-[0-9a-f]{{8}}{re.escape(suffix)}")
    jobs = [job for job in find_bodies(client, Job, "job") if job.repeat and pattern.fullmatch(job.id)]
    ended = {row["id"] for row in client.get("/1/jobs")["jobs"] if row["state"] in ENDED} if jobs else set()
    return [job for job in jobs if job.id not in ended]


def _submit_beside(
    client: AdminClient, signer: Ed25519PrivateKey, job: Job, older: list[Job], *, replaces: bool
) -> None:
    submit_bodies(client, signer, [job])  # first, so that a refused job cancels nothing
    for old in older:
        if replaces:
            submit_bodies(client, signer, [replace(old, is_cancelled=True)])
            _warn(f"cancelled {old.id}, which this job replaces; its versions keep serving")
        else:
            _warn(
                f"standing job {old.id} has the same name, and goes on beside this one;"
                f" end it with `atoll job cancel {old.id}`, and next time submit with --replace"
            )


def _draft_job(client: AdminClient, raw: dict[str, Any], start: Start | None) -> tuple[dict[str, Any], Job]:
    """Return the site's answer, and the job to sign."""
    query = "?moves_classes=1" if start and start.moves_classes else ""
    draft = client.post(f"/1/jobs/draft{query}", raw)
    job = unpack_body(draft["body"])
    if not isinstance(job, Job):
        raise UsageError("the agent's draft is not a job")
    if start and start.moves_classes:
        _warn(draft.get("start_warning", OLDER_AGENT))
        if not draft.get("keeps_guard", job.evaluate_only):
            start.remove_guard()
            job = replace(job, start=bytes.fromhex(start.upload(client)))
    return draft, job


def _submit(args: argparse.Namespace, temporary: ExitStack) -> int:
    text = read_text(Path(args.file), FILE_BYTES_MAX)
    raw = parse_toml(text, args.file)
    spec = parse_job_spec(raw, text)  # reports every mistake before the agent is asked
    raw = with_detector_code(raw)
    code = make_bundle(spec, Path(args.file)) if spec.code else None
    signer, client = load_signer(args), admin_client(args)
    check_can_publish(client, signer, "job", spec.residency)
    code = with_statistics_of_sites(code, spec, Path(args.file), args)
    code, base = temporary.enter_context(prepared_base(spec, Path(args.file), code))
    has_kind = "publish_as" in raw
    if code and (base or spec.publish) and (kind := check_without_data(spec, code, base, has_kind=has_kind)):
        raw = {**raw, "publish_as": kind}
    replaced = replaced_version(client, spec, raw, has_predict=code is not None and code.has_predict)
    _warn(*foreseen_differences(spec, code, base, replaced, raw.get("publish_as", "")))
    _warn(*lost_classes(code, replaced))
    start = temporary.enter_context(prepared_start(spec, Path(args.file), lambda: client))
    is_start_altered = False
    if start is not None:
        check_start_fits(spec, start, code, base)
        is_start_altered = match_start(start, code, base, lambda: client)
        raw |= {"start": start.upload(client), "start_job": start.job}
    if code is not None:
        raw = {key: value for key, value in raw.items() if key not in (*BUNDLED, "wheels")}
        if spec.protected_column:  # floors and ledgers read it from the job's document
            raw["group_column"] = spec.protected_column
        with locked_wheels(spec.needs, wheels_folder(spec, Path(args.file))) as wheels:
            bundle = replace(code, wheels=wheels.lock).packed()
            raw["code"] = client.upload("/1/blobs", BytesIO(bundle), len(bundle))["digest"]
            if wheels.lock:
                with wheels.path.open("rb") as file:
                    raw["wheels"] = client.upload("/1/blobs", file, wheels.size)["digest"]
    if base is not None:
        with base.open("rb") as file:
            raw["base"] = client.upload("/1/blobs", file, base.stat().st_size)["digest"]
    draft, body = _draft_job(client, raw, start)
    temporary.close()
    body = replace(body, contract=replaced.contract, is_start_altered=is_start_altered)
    author = key_id(signer.public_key())
    if is_submitter(client, author):
        body = replace(body, id=own_job_id(body.id, author))
    older = _standing_jobs(client, spec.name, body.id.removeprefix(draft["id"]))
    _submit_beside(client, signer, body, older, replaces=args.replace)
    note_job(spec, Path(args.file), body.id)
    # Older agents send no warning.
    _warn(draft.get("warning"), WHOLE_SITES * (spec.privacy.unit == "site"))
    _print_submitted(args, body, draft["committee"])
    return follow(client, body.id, as_json=args.json) if args.watch else 0


def _print_submitted(args: argparse.Namespace, body: Job, committee: list[str]) -> None:
    approved = {"code": body.code.hex()} if body.code else {}
    if args.json:
        # With --watch each line is one object, this one too.
        submitted = {"id": body.id, "committee": committee, **approved}
        print(json.dumps(submitted), flush=True) if args.watch else print_json(submitted)
    else:
        print(f"submitted {body.id} (committee of {len(body.committee)})")
        if approved:
            print(f"at sites that require approval, run: atoll code approve {body.code.hex()[:12]}")
