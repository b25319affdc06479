"""``atoll job submit``: a job file becomes a signed document."""

import argparse
import json
import re
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from io import BytesIO
from pathlib import Path
from typing import Any

from agent.cli.bundles.wheel_locking import LockedWheels, locked_wheels, wheels_folder
from agent.cli.bundles.wheel_targets import sites
from agent.cli.datasets.queries import read_dataset
from agent.cli.jobs.adapter_base import AdapterBaseChecks
from agent.cli.jobs.base_model_checks import BaseFile, prepared_base
from agent.cli.jobs.checks_without_data import (
    BuiltModel,
    build_shipped_recipe,
    check_without_data,
    foreseen_differences,
)
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.code_recipes import find_code_recipe, lost_classes, with_recipe_name
from agent.cli.jobs.estimate_report import format_estimate, report_estimate
from agent.cli.jobs.job_residency import settle_residency
from agent.cli.jobs.privacy_steps import PrivacySteps
from agent.cli.jobs.replaced_version import ReplacedVersion, replaced_version
from agent.cli.jobs.round_planning import GivenFigures, find_basis, has_choice, read_given_figures, with_chosen_exchange
from agent.cli.jobs.start_matching import match_start
from agent.cli.jobs.start_parameters import Start, check_start_fits, prepared_start
from agent.cli.jobs.status import ENDED, follow
from agent.cli.jobs.train_signature import takes_run
from agent.cli.jobs.training_formatting import format_exchange_note
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, find_bodies, submit_bodies, unpack_body
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.reporting import note, reporting_to
from agent.cli.shared.text_files import read_text
from agent.cli.trust.submitters import is_submitter
from agent.drivers.model_files.safetensors_files import read_header
from agent.drivers.system.feature_registry import load_part
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.foundation.ids import ID_BYTES
from agent.foundation.toml_reading import parse_toml
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.job_spec_code_keys import BUNDLED
from agent.logic.federation.job_spec_code_recipes import with_recipe_code
from agent.logic.federation.planning.exchange_choice import CHOSEN_KEYS
from agent.logic.federation.state.job_register_transitions import blob_digest
from agent.logic.identity.certificates import key_id
from agent.logic.identity.publisher_scope import check_base, check_result_place
from agent.logic.identity.submitters import own_job_id
from agent.wire.answers.datasets import DatasetDetails
from agent.wire.answers.jobs import JobDraft, JobList
from agent.wire.catalog_documents import Deployment, Job, ModelVersion

FILE_BYTES_MAX = 1 << 20
OLDER_AGENT = "this site still runs an older Atoll, so the classes may not get their weights; restart it first"


@dataclass(frozen=True, slots=True)
class SubmitOptions:
    """A job file to submit."""

    file: Path
    replace: bool = False
    """Cancel the standing jobs of the same name."""
    given: GivenFigures = field(default_factory=GivenFigures)


@dataclass(frozen=True, slots=True)
class SubmittedJob:
    """A job that the site has accepted."""

    id: str
    committee: tuple[str, ...]
    """The sites that decide on its rounds."""
    code: str
    """The digest of its code, which operators approve; empty if it has none."""
    exchange: Json = field(default_factory=dict)
    """If its recipe has chosen how updates travel: ``CHOSEN_KEYS``, and the ``exchange_note``."""

    def as_json(self) -> Json:
        """Return what ``--json`` prints."""
        code = {"code": self.code} if self.code else {}
        return {"id": self.id, "committee": [*self.committee], **code, **self.exchange}


@dataclass(frozen=True, slots=True)
class _PreparedJob:
    """A checked job with its files, before anything is uploaded."""

    spec: JobSpec
    keys: Json
    """The job file's keys, for the site's draft."""
    code: CodeBundle | None
    wheels: LockedWheels | None
    base: BaseFile | None
    start: Start | None
    is_start_altered: bool
    replaced: ReplacedVersion
    is_publishers: bool
    """Whether a publisher's key signs it."""
    file_keys: Json
    """As the author has written them."""
    built: BuiltModel


def read_submit_options(args: argparse.Namespace) -> SubmitOptions:
    """Return what the command line asks for."""
    return SubmitOptions(args.file, args.replace, read_given_figures(args))


def submit(args: argparse.Namespace) -> int:
    """Run ``atoll job submit``."""
    caller = command_caller(args)
    if args.dry_run:
        return _print_estimate(args, caller)
    job = submit_job(read_submit_options(args), caller)
    if not args.json:
        for line in format_exchange_note(job.exchange.get("exchange_note", "")):
            print(line)
        print(f"submitted {job.id} (committee of {len(job.committee)})")
        if job.code:
            print(f"at sites that require approval, run: atoll code approve {job.code[:12]}")
    elif args.watch:
        print(json.dumps(job.as_json()), flush=True)  # each line is one object, this one too
    else:
        print_json(job.as_json())
    return follow(caller.client, job.id, as_json=args.json) if args.watch else 0


def _print_estimate(args: argparse.Namespace, caller: Caller) -> int:
    if args.watch or args.replace:
        raise UsageError("--dry-run starts no job, so it takes neither --watch nor --replace", mend="leave them out")
    report = estimate_job(read_submit_options(args), caller)
    if args.json:
        print_json(report)
    else:
        print(*format_estimate(report), "nothing was submitted", sep="\n")
    return 0


def estimate_job(options: SubmitOptions, caller: Caller) -> Json:
    """Check the file and estimate a round. Nothing is uploaded or signed.

    Raises:
        UsageError: the job has a mistake, or trains no PyTorch model.
    """
    with reporting_to(caller.reporter), ExitStack() as temporary:
        prepared = _prepare(options.file, caller, temporary, is_dry_run=True)
        if prepared.spec.trees or prepared.spec.evaluate_only:
            raise UsageError("--dry-run estimates only jobs that train a PyTorch model", mend="use atoll job try")
        draft, job = _draft_without_uploads(caller.client, prepared)
        _warn(draft.warning)
        built = prepared.built if prepared.code else build_shipped_recipe(prepared.spec)
        basis = find_basis(caller.client, job, built, options.given)
    if has_choice(job, prepared.file_keys, prepared.built, options.given):
        job = with_chosen_exchange(job, prepared.file_keys, basis)
    return report_estimate(job, basis)


def _draft_without_uploads(client: AdminClient, prepared: _PreparedJob) -> tuple[JobDraft, Job]:
    """Only the code gets its real digest, by which the site finds earlier jobs."""
    keys = {key: bytes(ID_BYTES).hex() for key in ("base", "start") if prepared.keys.get(key)}
    if prepared.code is not None:
        keys["code"] = blob_digest(prepared.code.packed()).hex()
    draft, job = _draft_job(client, prepared.keys | keys, replace(prepared, start=None))
    return draft, with_recipe_name(job, prepared.spec)


def submit_job(options: SubmitOptions, caller: Caller) -> SubmittedJob:
    """Check the file, let the site choose id and committee, sign, and submit."""
    with reporting_to(caller.reporter):
        with ExitStack() as temporary:
            prepared = _prepare(options.file, caller, temporary)
            draft, job, older = caller.client.at_one_site(lambda: _upload_and_submit(prepared, options.given, caller))
        # Only now, so that a refused job cancels nothing.
        _settle_older(caller, older, replaces=options.replace)
        privacy = load_part(PrivacySteps)()
        privacy.note_job(prepared.spec, options.file, job.id)
        # Older agents send no warning.
        _warn(draft.warning, *privacy.list_warnings(job))
    exchange = {key: getattr(job, key) for key in (*CHOSEN_KEYS, "exchange_note")} if job.exchange_note else {}
    return SubmittedJob(job.id, tuple(draft.committee), job.code.hex(), exchange)


def read_job_file(file: Path) -> tuple[Json, JobSpec]:
    """Return the keys of a job file and what they mean; raises with every mistake in it."""
    text = read_text(file, FILE_BYTES_MAX)
    raw = parse_toml(text, file)
    return raw, parse_job_file(raw, text)


def _warn(*warnings: str | None) -> None:
    for warning in filter(None, warnings):
        note(f"atoll: {clean(warning)}")


def _standing_jobs(client: AdminClient, name: str, suffix: str) -> list[Job]:
    """Return the standing jobs of this name that have not ended. ``suffix`` ends the ids of a submitter's own jobs."""
    pattern = re.compile(rf"{re.escape(name)}-[0-9a-f]{{8}}{re.escape(suffix)}")
    jobs = [job for job in find_bodies(client, Job, "job") if job.repeat and pattern.fullmatch(job.id)]
    ended = {row.id for row in JobList.read(client.get("/1/jobs")).jobs if row.state in ENDED} if jobs else set()
    return [job for job in jobs if job.id not in ended]


def _settle_older(caller: Caller, older: list[Job], *, replaces: bool) -> None:
    for old in older:
        if replaces:
            submit_bodies(caller.client, caller.signer, [replace(old, is_cancelled=True)])
            _warn(f"cancelled {old.id}, which this job replaces; its versions keep serving")
        else:
            _warn(
                f"continuous training job {old.id} has the same name, and goes on beside this one;"
                f" end it with `atoll job cancel {old.id}`, and next time submit with --replace"
            )


def _draft_job(client: AdminClient, raw: dict[str, Any], prepared: _PreparedJob) -> tuple[JobDraft, Job]:
    """Return the site's answer, and the job to sign."""
    start = prepared.start
    flags = {
        "moves_classes": start and start.moves_classes,
        "by_publisher": prepared.is_publishers,
        "takes_run": takes_run(prepared.code),
    }
    query = "&".join(f"{name}=1" for name, is_set in flags.items() if is_set)
    draft = JobDraft.read(client.post(f"/1/jobs/draft?{query}" if query else "/1/jobs/draft", raw))
    job = unpack_body(draft.body)
    if not isinstance(job, Job):
        raise UsageError("the agent's draft is not a job")
    if flags["takes_run"] and not job.takes_run:
        raise UsageError("this site runs an older Atoll, which gives train no run", mend="upgrade and restart it")
    if start and start.moves_classes:
        _warn(draft.start_warning if "start_warning" in draft else OLDER_AGENT)
        if not (draft.keeps_guard if "keeps_guard" in draft else job.evaluate_only):
            start.remove_guard()
            job = replace(job, start=bytes.fromhex(start.upload(client, job.residency)))
    return draft, job


def _prepare(file: Path, caller: Caller, temporary: ExitStack, *, is_dry_run: bool = False) -> _PreparedJob:
    """A dry run uses no key, and collects no statistics, which may cost epsilon."""
    file_keys, spec = read_job_file(file)  # before the agent is asked
    raw = with_recipe_code(file_keys)
    code = make_bundle(spec, file) if spec.code else None
    client = caller.client
    dataset = read_dataset(client, spec.shared_name) if spec.shared_name else None
    if residency := settle_residency(client, spec, file, code, dataset, is_given="residency" in raw):
        raw, spec = {**raw, "residency": [*residency]}, replace(spec, residency=residency)
    raw, is_publishers = (raw, False) if is_dry_run else _check_signer(raw, spec, caller)
    raw, served_base = _bind_adapter(raw, spec, file, client)
    lacks_statistics = is_dry_run and bool(spec.statistics)
    if code is not None and spec.statistics and not lacks_statistics:
        code = load_part(PrivacySteps)().add_statistics_of_sites(code, spec, file, caller)
    code, base = temporary.enter_context(prepared_base(spec, file, code, will_train=False))
    _check_shared_columns(spec, code, dataset)
    base_path = None if base is None else base.path
    built = BuiltModel(origin="the code needs the sites' statistics" if lacks_statistics else "")
    if code and (base or spec.publish or is_dry_run) and not lacks_statistics:
        built = check_without_data(spec, code, base_path, has_kind="publish_as" in raw)
    if served_base is not None:
        load_part(AdapterBaseChecks)().check_fit(served_base, built.adapter)
    if built.kind:
        raw = {**raw, "publish_as": built.kind}
    replaced = replaced_version(client, spec, raw, has_predict=code is not None and code.has_predict)
    if not lacks_statistics:
        _warn(*foreseen_differences(spec, code, base_path, replaced, raw.get("publish_as", "")))
    _warn(*lost_classes(code, replaced))
    start = temporary.enter_context(prepared_start(spec, file, lambda: client))
    if start is not None and code is not None and read_header(start.path).is_large:
        code = replace(code, has_large_files=True)
    is_start_altered = False
    if start is not None and not lacks_statistics:
        check_start_fits(spec, start, code, base_path)
        is_start_altered = match_start(start, code, base, lambda: client)
    wheels = None
    if code is not None:
        raw = _without_bundled_keys(raw, spec)
        target = sites(client)
        wheels = temporary.enter_context(locked_wheels(spec.needs, wheels_folder(spec, file), target=target))
        code = replace(code, wheels=wheels.lock)
    return _PreparedJob(
        spec, raw, code, wheels, base, start, is_start_altered, replaced, is_publishers, file_keys, built
    )


def _check_signer(raw: Json, spec: JobSpec, caller: Caller) -> tuple[Json, bool]:
    """Return the keys within what the caller's key may sign, and whether it is a publisher's."""
    signer = caller.signer
    publisher = check_can_publish(caller.client, signer, "job", spec.residency, model=spec.publish).publisher
    if publisher is not None and spec.publish:
        deploy_sites = spec.deploy_sites or publisher.sites
        check_result_place(publisher, Deployment(spec.publish, "", deploy_sites))
        if spec.publish_base:
            check_base(publisher, spec.publish_base)
        raw = {**raw, "deploy_sites": list(deploy_sites)}
    return raw, publisher is not None


def _bind_adapter(raw: Json, spec: JobSpec, file: Path, client: AdminClient) -> tuple[Json, ModelVersion | None]:
    """Return the keys with the version of ``publish_base``, and that version; None if the job has no such key."""
    if not spec.publish_base:
        return raw, None
    base = load_part(AdapterBaseChecks)().find_base(client, spec, file)
    return {**raw, "publish_base": f"{base.name}:{base.version}"}, base


def _check_shared_columns(spec: JobSpec, code: CodeBundle | None, dataset: DatasetDetails | None) -> None:
    if code and dataset is not None and dataset.columns is not None and (recipe := find_code_recipe(spec)):
        columns = {column.name: column.kind for column in dataset.columns}
        recipe.check_dataset(spec, code, columns, dataset.sequence or 0)


def _without_bundled_keys(raw: Json, spec: JobSpec) -> Json:
    keys = {key: value for key, value in raw.items() if key not in (*BUNDLED, "wheels")}
    if spec.protected_column:  # floors and ledgers read it from the job's document
        keys["group_column"] = spec.protected_column
    return keys


def _upload(client: AdminClient, prepared: _PreparedJob) -> Json:
    """Store the job's files at the site, and return the keys that name them."""
    keys: Json = {}
    residency = prepared.spec.residency
    if (start := prepared.start) is not None:
        keys |= {"start": start.upload(client, residency), "start_job": start.job}
    if prepared.code is not None:
        bundle = prepared.code.packed()
        keys["code"] = client.upload("/1/blobs", BytesIO(bundle), len(bundle), residency).digest
    if (wheels := prepared.wheels) is not None and wheels.lock:
        with wheels.path.open("rb") as file:
            keys["wheels"] = client.upload("/1/blobs", file, wheels.size, residency).digest
    if (base := prepared.base) is not None:
        with base.content.open() as file:
            keys["base"] = client.upload("/1/blobs", file, base.content.size, residency).digest
    return keys


def _upload_and_submit(prepared: _PreparedJob, given: GivenFigures, caller: Caller) -> tuple[JobDraft, Job, list[Job]]:
    """Return the site's draft, the job, and older standing jobs of its name. This can be repeated at another site."""
    client = caller.client
    draft, job = _draft_job(client, prepared.keys | _upload(client, prepared), prepared)
    job = with_recipe_name(job, prepared.spec)
    # Older sites take no part in the recipe's jobs anyway, so the draft's committee is right for any choice.
    if has_choice(job, prepared.file_keys, prepared.built, given):
        job = with_chosen_exchange(job, prepared.file_keys, find_basis(client, job, prepared.built, given))
    job = replace(job, contract=prepared.replaced.contract, is_start_altered=prepared.is_start_altered)
    job = replace(job, labels_results=bool(job.residency), refuses_rounding=bool(job.shared_name))
    author = key_id(caller.signer.public_key())
    if prepared.is_publishers or is_submitter(client, author):
        job = replace(job, id=own_job_id(job.id, author))
    older = _standing_jobs(client, prepared.spec.name, job.id.removeprefix(draft.id))
    submit_bodies(client, caller.signer, [job])
    return draft, job, older
