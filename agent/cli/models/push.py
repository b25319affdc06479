"""``atoll model push``: upload, sign, and wait until the model is ready where it is wanted."""

import argparse
import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO
from typing import Any

from agent.catalog.deployment_site_matching import LACKS_PACKAGES
from agent.catalog.immutable_versions import content_differs
from agent.catalog.rollout import is_rollout
from agent.cli.bundles.wheel_locking import locked_wheels
from agent.cli.models.changed_names import warn_of_changed_names
from agent.cli.models.code_bundling import bundled, is_code, open_blobs, read_fitted
from agent.cli.models.encoder_conversion import converted_encoder, encoder_task, golden_of
from agent.cli.models.folder_files import config_if_any
from agent.cli.models.gguf_files import is_gguf
from agent.cli.models.gguf_push import check_no_gguf_options, gguf_model, would_convert
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.models.hugging_face.pipeline_conversion import (
    check_task,
    converted_pipeline,
    fitting_tasks,
    pipeline_task,
)
from agent.cli.models.hugging_face.torch_files import read_defaults, torch_files, torch_task
from agent.cli.models.hugging_face.trial_photos import trial_photos
from agent.cli.models.language_conversion import GOLDEN as GENERATES
from agent.cli.models.language_conversion import NotConverted, converted, is_language_model
from agent.cli.models.mlflow_folder import is_mlflow_folder, unwrap_mlflow
from agent.cli.models.model_files import ModelFile, opened
from agent.cli.models.placement import why_unplaced
from agent.cli.models.push_documents import PushPlan, blobs_in, draft_documents, has_other_bytes, read_golden
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX, confirm_losses
from agent.cli.models.repeated_options import check_options_repeated, given_prefixes
from agent.cli.models.stream_checks import warn_of_unfit_streams
from agent.cli.models.table_files import table_library
from agent.cli.models.table_push import check_no_table_options, prepare_table
from agent.cli.models.tensor_confirmation import mark_changed_tensors
from agent.cli.models.unmeasured_conditions import warn_of_unmeasured
from agent.cli.shared.catalog_document_submission import check_can_publish, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.download_progress import PushProgress
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, size, span
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.serving.hugging_face.torch_tasks import TORCH_TASKS, further_packages
from agent.serving.language.tasks import EMBED
from agent.serving.pipeline_tasks import REDUCIBLE, TASKS, UNSIGNED_INT8
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.model_kinds import CODE, LANGUAGE, ONNX, PIPELINE, TRANSFORMERS, UPSTREAM, ModelKind

Publish = Callable[[Sequence[Body]], list[dict[str, Any]]]
"""Signs documents and submits them."""

POLL_S = 0.2
"""Loading takes seconds; a person waits."""
POLL_RATIO = 10
"""Pause for each second that an answer took, so that a list of thousands of sites does not keep the agent busy."""
CHECK_TIMEOUT_S = 1800.0
"""The agent bounds each trial; another one may be before it."""
GOLDEN = "golden question"
"""In the reason of a model that fails on its own (``workers/runtime/golden.py``)."""
APPROVES = "atoll code approve"
"""In the reason of a site whose operator has not approved a model's code (``site/code_permission.py``)."""
REMOVES = "; atoll model remove"
"""Begins what the agent adds to such a reason."""


@dataclass(frozen=True, slots=True)
class Readiness:
    """Where a pushed model is ready, and where it is not."""

    places: tuple[dict[str, Any], ...]
    """``sites`` of ``/1/models``, as far as the push is for them."""
    missing: tuple[str, ...]
    """Names asked for at which the cluster does not (yet) expect it."""
    replicas: int = 0
    """Number of sites that must be ready, whichever they are; one that refuses is replaced by another."""
    is_up_to_sites: bool = False
    """A refusal says nothing about other sites: each operator approves code and installs packages for herself."""

    @property
    def is_settled(self) -> bool:
        """Whether waiting longer is of no use: ready everywhere, or refused somewhere."""
        if self.replicas:
            ready = [place for place in self.places if place["state"] in ("ready", "failing")]
            return len(ready) >= self.replicas
        if self.refused and not self.is_up_to_sites:
            return True
        is_ready = all(place["state"] in ("ready", "failing", "refused", "unloaded") for place in self.places)
        return bool(self.places) and not self.missing and is_ready

    @property
    def refused(self) -> tuple[dict[str, Any], ...]:
        """Sites that will not serve it as it is."""
        if self.replicas:
            return ()
        return tuple(place for place in self.places if place["state"] in ("refused", "unloaded"))

    def lacks_only(self, sites: set[str]) -> bool:
        """Whether it would be settled if these sites were ready."""
        others = [place for place in self.places if place["name"] not in sites]
        places = (*others, *({"name": name, "state": "ready"} for name in sites))
        return replace(self, places=places, missing=tuple({*self.missing} - sites)).is_settled

    def __str__(self) -> str:
        """One line for a person."""
        parts = [f"{place['name']} {place['state']}" for place in self.places]
        parts += [f"{name} not yet" for name in self.missing]
        if len(parts) > ROWS_MAX:
            parts.sort(key=lambda one: one.endswith(" ready"))
        return abridged(parts, ROWS_MAX) or "nowhere yet"


def push(args: argparse.Namespace) -> int:
    """Publish FILE as ``name:version`` and have it served."""
    if args.upstream is None and is_mlflow_folder(args.file):
        with unwrap_mlflow(args):
            return _push_unwrapped(args)
    return _push_unwrapped(args)


def _push_unwrapped(args: argparse.Namespace) -> int:
    _check_task(args)
    publish = _preflight(args)
    if args.upstream is not None or not is_on_hub(args.file):
        return _push_local(args, publish)
    _check_no_wheels(args)
    wants_projector = not (args.projector or args.convert or args.golden or args.precision)
    use = SizeCheck(
        needs_folder=bool(args.task or args.defaults),
        precision=args.precision,
        converts_gguf=partial(would_convert, args),
    )
    with downloaded(args.file.as_posix(), use, wants_projector=wants_projector) as found:
        args.file, args.source = found.path, found.source
        args.projector = args.projector or found.projector
        _check_task(args)
        return _push_local(args, publish)


def _preflight(args: argparse.Namespace) -> Publish:
    """Check what does not depend on the model's files, since their download and conversion can take an hour."""
    read_defaults(args.defaults)
    args.photos = trial_photos(args.reduced_decoding) if args.reduced_decoding else []
    if args.golden is not None:
        args.golden = read_golden(args.golden)
    signer = None if "publish" in args else load_signer(args)  # see ``push_for_page``
    client = admin_client(args)
    check_can_publish(client, signer, "model", (*(args.residency or ()), *args.jurisdictions))
    drafts = draft_documents(client, args, ONNX if args.upstream is None else UPSTREAM)
    if confirm_losses(client, args, drafts)[args.name]["is_confirmed"]:
        args.yes = True  # not asked again for the real documents
    return args.publish if signer is None else partial(submit_bodies, client, signer)


def _push_local(args: argparse.Namespace, publish: Publish) -> int:
    if args.defaults and (args.upstream is not None or not _needs_transformers(args)):
        raise UsageError(
            f"--defaults does nothing for {args.file}", why="no pipeline of transformers fits it", mend="leave it out"
        )
    _check_reduced_decoding(args)
    _check_prefixes(args)
    check_options_repeated(admin_client(args), args)
    if not (library := table_library(args.file) if args.upstream is None else ""):
        check_no_table_options(args)
    if args.upstream is None and is_gguf(args.file):
        return _push_gguf(args, publish)
    check_no_gguf_options(args)
    _check_precision(args)
    if args.upstream is not None:
        upstream = f"{args.upstream}/{args.file}"
        content = upstream.encode()
        file = ModelFile(upstream, BytesIO(content), len(content))
        return _push(args, publish, UPSTREAM, (file,), upstream=upstream)
    if library:
        with prepare_table(args, library) as table:
            args.facts = table.facts
            args.wheels = None  # the check may have needed them, even if the model is converted
            return _push(args, publish, table.kind, table.files)
    if _needs_transformers(args):
        return _push_for_transformers(args, publish)
    try:
        return _push_path(args, publish)
    except NotConverted as error:
        if args.precision or args.photos or (args.task or torch_task(args.file)) not in TORCH_TASKS:
            raise
        print(f"atoll: the model is not converted: {error.why}", file=sys.stderr)
    return _push_for_transformers(args, publish)


def _needs_transformers(args: argparse.Namespace) -> bool:
    """Whether it is a model for a pipeline, and Atoll has no conversion for it."""
    if args.task:
        return args.task in TORCH_TASKS and bool(args.defaults or args.task not in fitting_tasks(args.file))
    is_converted = encoder_task(args.file) or pipeline_task(args.file) or is_language_model(args.file)
    return bool(torch_task(args.file) and (args.defaults or not is_converted))


def _push_for_transformers(args: argparse.Namespace, publish: Publish) -> int:
    if args.precision:
        raise UsageError(
            f"--precision does nothing for {args.file}", why="transformers runs it as it is", mend="leave it out"
        )
    task = args.task or torch_task(args.file)
    further = further_packages(task, config_if_any(args.file))
    with torch_files(args.file, task, read_defaults(args.defaults)) as files:
        print(
            f"transformers' pipeline {task} answers at /v2/models/{args.name}/ask;"
            f" it needs PyTorch, and runs only at sites with {', '.join(('torch', 'transformers', *further))}",
            file=sys.stderr if args.json else sys.stdout,
        )
        return _push(args, publish, TRANSFORMERS, files, upstream=f"{TRANSFORMERS.mark}/{','.join(further)}")


def _push_path(args: argparse.Namespace, publish: Publish) -> int:
    task, pipeline = ("", args.task) if args.task else (encoder_task(args.file), pipeline_task(args.file))
    if task or pipeline or is_language_model(args.file):
        _check_no_wheels(args)  # before it is converted
    report = None if args.no_check else partial(print, file=sys.stderr if args.json else sys.stdout)
    if task:
        with converted_encoder(args.file, task, report, args.precision, given_prefixes(args)) as files:
            return _push(args, publish, LANGUAGE, files, golden=golden_of(task))
    if pipeline:
        return _push_pipeline(args, publish, pipeline, report)
    if is_language_model(args.file):
        with converted(args.file, report, args.precision) as files:
            return _push(args, publish, LANGUAGE, files, golden=GENERATES)
    if is_code(args.file):
        return _push_code(args, publish)
    with opened(args.file) as files:
        return _push(args, publish, ONNX, files)


def _push_pipeline(args: argparse.Namespace, publish: Publish, task: str, report: Callable[[str], None] | None) -> int:
    may_be_unsigned = args.precision == "int8" and args.version is not None and not args.photos
    with converted_pipeline(args.file, task, report, args.precision, args.photos) as files:
        if not may_be_unsigned or not has_other_bytes(admin_client(args), args, [file.digest() for file in files]):
            return _push(args, publish, PIPELINE, files)
    print(f"atoll: checking whether {args.name}:{args.version} is this model as Atoll 0.3 rounded it", file=sys.stderr)
    with converted_pipeline(args.file, task, None, UNSIGNED_INT8) as files:
        return _push(args, publish, PIPELINE, files)


def _push_gguf(args: argparse.Namespace, publish: Publish) -> int:
    _check_no_wheels(args)
    report = None if args.no_check else partial(print, file=sys.stderr if args.json else sys.stdout)
    with gguf_model(args, lambda path: converted(path, report, args.precision)) as (kind, files):
        return _push(args, publish, kind, files, golden=GENERATES)


def _check_task(args: argparse.Namespace) -> None:
    if args.task is None:
        return
    if args.task not in (tasks := TASKS | TORCH_TASKS):
        raise UsageError(f"there is no task {args.task!r:.80}", mend=f"give one of {', '.join(tasks)}")
    if args.upstream is not None:
        raise UsageError("--task does nothing with --upstream", why="the server runs the model", mend="leave it out")
    if not is_on_hub(args.file):  # otherwise after the download
        check_task(args.file, args.task)


def _check_precision(args: argparse.Namespace) -> None:
    if args.precision is None:
        return
    if args.upstream is None and (args.task or pipeline_task(args.file) or encoder_task(args.file) == EMBED):
        return  # the conversion checks it
    if args.upstream is not None or encoder_task(args.file) or not is_language_model(args.file):
        raise UsageError(
            f"--precision does nothing for {args.file}",
            why="only models that generate text, make embeddings or do a Hugging Face task are rounded",
            mend="leave it out",
        )


def _check_reduced_decoding(args: argparse.Namespace) -> None:
    if not args.photos:
        return
    is_converted = args.upstream is None and not _needs_transformers(args)
    if not is_converted or (args.task or pipeline_task(args.file)) not in REDUCIBLE:
        raise UsageError(
            f"--reduced-decoding does nothing for {args.file}",
            why=f"it is for Hugging Face models that are converted for {' or '.join(REDUCIBLE)}",
            mend="leave it out",
        )


def _check_prefixes(args: argparse.Namespace) -> None:
    for role in given_prefixes(args):
        if args.upstream is not None or args.task or args.defaults or encoder_task(args.file) != EMBED:
            raise UsageError(
                f"--{role}-prefix does nothing for {args.file}",
                why="it is for Hugging Face models that are converted for embeddings",
                mend="leave it out",
            )


def _check_no_wheels(args: argparse.Namespace) -> None:
    if args.wheels is not None:
        raise UsageError(
            f"--wheels does nothing for {args.file}",
            why="only models of Python code or of tables have packages",
            mend="leave it out",
        )


def _push_code(args: argparse.Namespace, publish: Publish) -> int:
    if "publish" in args:  # a push runs the code here and approves it, which only the operator may
        raise UsageError(
            "the web UI does not deploy Python code",
            mend="push it with the command: atoll model push FOLDER --name NAME",
        )
    fitted = read_fitted(args.file)
    bundle = bundled(args.file, fitted)
    with locked_wheels(bundle.needs, args.wheels) as wheels, open_blobs(bundle, wheels, fitted) as files:
        return _push(args, publish, CODE, files)


def _push(
    args: argparse.Namespace,
    publish: Publish,
    kind: ModelKind,
    files: Sequence[ModelFile],
    *,
    golden: str = "",
    upstream: str = "",
) -> int:
    if not kind.needs_approval:
        _check_no_wheels(args)
    client = admin_client(args)
    length = sum(file.bytes for file in files)
    plan = PushPlan(
        client, args, [file.digest() for file in files], length, kind, default_golden=golden, upstream=upstream
    )
    version, deployment = plan.version, plan.deployment
    selected = confirm_losses(client, args, (version, deployment))[args.name]
    expected, site_ids = selected["expected"], _site_ids(client)
    for file in files:
        file.content.seek(0)
        client.upload("/1/blobs", file.content, file.bytes)
    if not args.no_check:
        plan.version = _checked(client, plan)
    plan.version = mark_changed_tensors(
        client, plan.version, plan.metadata, plan.former_version, is_confirmed=args.confirm_tensors
    )
    if plan.version.expected_tensors:
        args.facts = {**getattr(args, "facts", {}), "needs_confirmation": True}
    digest = version.manifest.hex()
    # An operator who publishes it here wants it to run here. An admin in the web UI does not decide that.
    if kind.needs_approval and "publish" not in args:
        client.post("/1/code/approve", {"digest": digest})
    changed = plan.changed()
    results = publish(changed) if changed else []
    if not args.json:
        _print_published(plan, length)
    _warn_of_absent_sites(client, plan, [*expected, *selected.get("lacking", ())])
    if (kind.packages or kind.runs_library) and (older := selected.get("lacking")):
        names = abridged([*map(clean, older)], NAMES_SHOWN_MAX)
        print(f"atoll: sites of earlier releases only forward its requests: {names}", file=sys.stderr)
    warn_of_unmeasured(client, changed)
    if args.no_wait or not expected or is_rollout(deployment) or _waits_for_request(client, args, deployment):
        if args.json:
            print_json({"digest": digest, "results": results, **getattr(args, "facts", {})})
        return 0
    return _wait(client, args, {name: site_ids.get(name, "") for name in expected}, deployment, version)


def _waits_for_request(client: AdminClient, args: argparse.Namespace, deployment: Deployment) -> bool:
    """Whether no site loads the version before its first request; says so."""
    if not deployment.replicas_max or deployment.replicas_min:
        return False
    if any(model["holders"] for model in client.get("/1/placement/copies", model=deployment.model)["models"]):
        return False
    if reason := client.get("/1/placement/hosts", model=deployment.model)["unplaced"]:
        args.facts = {**getattr(args, "facts", {}), "unplaced": reason}
        print(f"atoll: no site can load {deployment.model} now, so its requests fail: {clean(reason)}", file=sys.stderr)
    elif not args.json:
        print("the first request loads it")
    return True


def _checked(client: AdminClient, plan: PushPlan) -> ModelVersion:
    """The version, once this site's sandbox has loaded and tried it.

    Raises:
        UsageError: it cannot be served.
        Busy: it cannot be tried here.
    """
    version = plan.version

    def check(golden: str) -> ModelVersion:
        given = {
            "digest": version.manifest.hex(),
            "weights": version.weights.hex(),
            "name": version.name,
            "version": version.version,
            "golden": golden,
            "residency": version.residency,
            "is_code": version.is_code,
            "is_language": version.is_language,
            "upstream": version.upstream,
            "more_files": [one.hex() for one in version.more_files],
        }
        found = client.post("/1/publishing/check", given, timeout_s=CHECK_TIMEOUT_S)
        if metadata := found.get("metadata"):
            plan.metadata = metadata
            warn_of_unfit_streams(client, version.name, metadata)
            if plan.former_version not in ("", version.version):
                warn_of_changed_names(client, version.name, metadata)
        # A version that is published already keeps its answers.
        may_fuse = version.may_fuse if plan.is_known else found.get("may_fuse") is True
        return replace(version, golden=golden, may_fuse=may_fuse)

    try:
        return check(version.golden)
    except UsageError as error:
        if not plan.is_golden_inherited or GOLDEN not in error.why:
            raise
        checked = check(plan.default_golden)
        print(
            f"atoll: {version.name}:{version.version} gives a different answer to the golden"
            " question of the previous version, so it is published without it; add its own"
            " with --golden FILE",
            file=sys.stderr,
        )
        return checked


def _describe_sites(deployment: Deployment) -> str:
    where = abridged(deployment.sites, ROWS_MAX) or "every allowed site"
    if deployment.replicas_max:
        among = abridged(deployment.sites, ROWS_MAX) or "the allowed sites"
        where = f"{deployment.replicas_min} to {deployment.replicas_max} copies by demand, among {among}"
    elif deployment.replicas:
        where = f"{deployment.replicas} of the allowed sites"
    for places in filter(None, (deployment.tiers, deployment.regions, deployment.jurisdictions)):
        where += f" in {' or '.join(places)}"
    return where


def _print_published(plan: PushPlan, length: int) -> None:
    version, deployment = plan.version, plan.deployment
    where = _describe_sites(deployment)
    if version.kind.needs_upstream:
        where += f" with [upstreams.{version.upstream_name}]"
    if version.kind.needs_llama_server:
        where += ", where llama-server runs it as it is"
    named = f"{version.name}:{version.version}"
    if plan.is_repeated:
        print(f"{named} is published already, with the same bytes, for {where}")
        return
    print(f"published {named} ({size(length)}) for {where}")
    if version.may_fuse:
        print("on CPUs its operators are fused, which changes its answers only by rounding")
    if plan.is_known:
        print("the file is the one that was published before")
    if plan.former_version not in ("", version.version) and not is_rollout(deployment):
        back = f"atoll rollback deployment {version.name}"
        print(f"it replaces version {plan.former_version}; {back} brings that one back")
    if is_rollout(deployment):
        print(f"it is rolled out in waves: atoll rollout status {version.name} shows the progress")


def _warn_of_absent_sites(client: AdminClient, plan: PushPlan, expected: Sequence[str]) -> None:
    deployment, residency = plan.deployment, ", ".join(plan.version.residency)
    present = set(expected)
    absent = [name for name in deployment.sites if name not in present]
    rows = client.get("/1/members")["members"] if absent else []
    members = {name: row for row in rows for name in (row["name"], *row.get("aliases", ()))}
    absent = [name for name in absent if name not in members or members[name]["name"] not in present]
    if len(absent) > ROWS_MAX:
        text = "they serve it once they are alive, if its residency allows"
        print(f"atoll: {abridged(absent, NAMES_SHOWN_MAX)} do not get it now; {text}", file=sys.stderr)
        return
    for name in absent:
        if (member := members.get(name)) is None:
            text = f"no site {name!r} is known; it serves the model once it joins"
        elif member["status"] in ("dead", "left"):
            text = f"{name} is {member['status']}; it serves the model once it is back"
        elif residency:
            text = (
                f"{name} does not get it: the model may be in {residency} only, and {name} is in"
                f" {clean(member['jurisdiction'])}; --residency changes that"
            )
        else:
            continue
        print(f"atoll: {text}", file=sys.stderr)
    if not expected and not deployment.sites:
        print("atoll: no living site may serve it yet", file=sys.stderr)


def _site_ids(client: AdminClient) -> dict[str, str]:
    return {row["name"]: row["site"] for row in client.get("/1/members")["members"]}


def _present_names(client: AdminClient, site_ids: dict[str, str]) -> tuple[str, ...]:
    """Return the names of these sites, which may have been renamed during the push."""
    present = _site_ids(client)
    names = {site: name for name, site in present.items()}
    return tuple(name if name in present else names.get(site, name) for name, site in site_ids.items())


def _wait(
    client: AdminClient,
    args: argparse.Namespace,
    site_ids: dict[str, str],
    deployment: Deployment,
    version: ModelVersion,
) -> int:
    expected, seen = tuple(site_ids), set(site_ids)
    before, progress = time.monotonic(), PushProgress(client, version, is_quiet=args.json)
    paused: list[str] = []
    while True:
        asked_at = time.monotonic()
        answer = client.get("/1/models", model=args.name)
        pause_s = max(POLL_S, POLL_RATIO * (time.monotonic() - asked_at))
        _require_ours(answer, version)
        places = _places(answer, args.name, args.version)
        if new_names := {place["name"] for place in places} - seen:
            expected, seen = _present_names(client, site_ids), seen | new_names
        state = _readiness(places, expected, deployment, version)
        took_s = time.monotonic() - before
        if state.is_settled:
            break
        progress.update(is_last=took_s > args.timeout)
        late = progress.paused_beyond(0 if args.allow_paused else args.timeout - took_s) & {*expected}
        paused = sorted(late) if state.lacks_only(late) else []
        if paused or took_s > args.timeout:
            break
        time.sleep(pause_s)  # only this command waits
    if args.json:
        digest = version.manifest.hex()
        is_ready = state.is_settled and not state.refused and all(place["state"] != "failing" for place in places)
        print_json(
            {"digest": digest, "ready": is_ready, "sites": list(places), "paused": paused, **getattr(args, "facts", {})}
        )
    _print_not_serving(place for place in places if place["name"] in expected and place not in state.refused)
    _report_refusals(client, state, deployment)
    if paused:
        _report_paused(args, paused, progress)
    elif not state.is_settled:
        raise AtollError(
            f"{args.name}:{args.version} is not ready everywhere after {span(args.timeout)}",
            why="; ".join(filter(None, (str(state), progress.line(), why_unplaced(client, deployment)))),
            mend="downloads go on, and --no-wait skips this wait; check later with `atoll model status`;"
            " `atoll members` shows which sites are alive",
        )
    ready = [clean(place["name"]) for place in state.places if place["state"] == "ready"]
    if ready and not args.json:
        print(f"ready after {took_s:.1f} s: {abridged(ready, ROWS_MAX)}")
    return 0


def _report_refusals(client: AdminClient, state: Readiness, deployment: Deployment) -> None:
    """Raise a site's refusal, or only print it if the site just waits for its operator."""
    for place in state.refused:
        refusal = _refusal(client, place, f"{deployment.model}:{deployment.version}")
        is_passed_over = LACKS_PACKAGES in refusal.why and not deployment.sites and state.refused != state.places
        if APPROVES not in refusal.why and not is_passed_over:
            raise refusal
        print(f"atoll: {clean(place['name'])} does not serve it yet: {refusal.why}", file=sys.stderr)


def _print_not_serving(places: Iterable[dict[str, Any]]) -> None:
    for place in places:
        if place["state"] == "unloaded":
            print(f"atoll: {clean(place['name'])} does not serve it: {clean(place['reason'])}", file=sys.stderr)
        elif place["state"] == "failing":
            print(f"atoll: it is failing at {clean(place['name'])}: {clean(place['reason'])}", file=sys.stderr)


def _report_paused(args: argparse.Namespace, paused: Sequence[str], progress: PushProgress) -> None:
    """Name the sites that wait for their hours. That fails by default: scripts take exit code 0 for "ready"."""
    names = abridged([*map(clean, paused)], NAMES_SHOWN_MAX)
    if not args.allow_paused:
        raise AtollError(
            f"{args.name}:{args.version} is not ready everywhere: the hours for transfers at {names} begin only after"
            f" the timeout of {span(args.timeout)}",
            why=progress.line(),
            mend="--allow-paused counts this as success; check later with `atoll model status`",
        )
    print(f"atoll: {names} will fetch it in the hours for transfers; see atoll model status", file=sys.stderr)


def _refusal(client: AdminClient, place: dict[str, Any], model: str) -> AtollError:
    """Why a site does not serve the model; the site is asked for the full reason."""
    reason = place["reason"]
    if place["state"] == "refused":
        with contextlib.suppress(AtollError):
            found = client.get("/1/publishing/reason", site=place["name"], model=model)
            reason = found["reason"] or reason
    reason = reason.partition(REMOVES)[0]
    mend = (
        f"correct the model and push it as the next version; atoll model remove {model} takes this one out of service"
    )
    if place["state"] == "unloaded":
        mend = f"run at that site: atoll model load {model.partition(':')[0]}"
    elif LACKS_PACKAGES in reason:
        mend = "until then, that site forwards requests to the sites that serve the model"
    elif any(words in reason for words in ("lacks the package", "is not installed here", "needs PyTorch")):
        mend = "install it there, into the agent's environment, and restart the agent"
    elif "does not have the task" in reason:
        mend = "until that site is upgraded, it forwards requests to the sites that serve the model"
    elif "serving.model_gpus" in reason:
        reason, _, mend = clean(reason).rpartition("; ")
    elif "cannot be fetched" in reason:
        mend = "once that is fixed, the site continues by itself"
    return AtollError(f"{clean(place['name'])} refuses {model}", why=clean(reason), mend=mend)


def _require_ours(answer: dict[str, Any], version: ModelVersion) -> None:
    """Check that nobody has published other bytes under this version at the same time.

    Raises:
        Refused: somebody has; the bytes that were published first count.
    """
    rows = [row for row in answer["models"] if row["name"] == version.name]
    for row in rows:
        if row["version"] == version.version and blobs_in(row) != version.blobs:
            taken = [row["version"] for row in rows]
            raise content_differs(version.name, version.version, taken)


def _readiness(
    places: Sequence[dict[str, Any]], expected: Sequence[str], deployment: Deployment, version: ModelVersion
) -> Readiness:
    """Return how far the sites are that the push is for; what others have done with the model does not count."""
    wanted = {*expected}
    # A push for all sites is not for one whose operator has unloaded the model, unless there is no other.
    unloaded = {one["name"] for one in places if one["state"] == "unloaded"} - {*deployment.sites}
    wanted = wanted - unloaded or wanted
    needs = deployment.accelerator, deployment.memory_bytes_min, deployment.power_free_w_min
    # Only the sites know which of them meet these needs.
    is_open = deployment.replicas or version.kind.needs_upstream or any(needs)
    missing = () if is_open else tuple(sorted(wanted - {one["name"] for one in places}))
    own = tuple(one for one in places if one["name"] in wanted)
    return Readiness(own, missing, deployment.replicas, version.kind.needs_sandbox)


def _places(answer: dict[str, Any], name: str, version: str) -> tuple[dict[str, Any], ...]:
    """Where ``name:version`` stands, in an answer of ``/1/models``.

    Raises:
        NotFound: the answer lacks it, though it was just published.
    """
    for row in answer["models"]:
        if (row["name"], row["version"]) == (name, version):
            return tuple(row["sites"])
    raise NotFound(f"{name}:{version} is not in the catalog", why="it was published a moment ago")
