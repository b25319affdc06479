"""Publishes a model: prepare, upload, try, sign, and wait until it is ready where it is wanted.

``push_model`` does that for ``atoll model push``, ``agent.client`` and the web UI.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Protocol

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.models.catalog_hooks import load_hooks
from agent.cli.models.changed_names import warn_of_changed_names
from agent.cli.models.engine_sites import warn_if_too_large
from agent.cli.models.formats.model_format import PreparedModel, Push
from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.placement_text import describe_sites, report_other_sites
from agent.cli.models.push_documents import PushPlan, check_no_place, draft_documents, read_golden
from agent.cli.models.push_options import PushOptions
from agent.cli.models.push_preparation import complete_options, consult_site, fetch_model, prepare_model
from agent.cli.models.push_upload import check_room, hash_files, upload_files, warn_of_older_sites
from agent.cli.models.push_waiting import WaitResult, WaitTimeouts, read_site_ids, wait_until_served
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX, confirm_losses
from agent.cli.models.scaling_reports import open_scaling_reports
from agent.cli.models.tensor_confirmation import mark_changed_tensors
from agent.cli.models.unmeasured_conditions import warn_of_unmeasured
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, find_body, submit_bodies
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.model_queries import list_all_versions, list_versions
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, size, span
from agent.cli.shared.reporting import Reporter, note, reporting_to
from agent.cli.shared.site_queries import list_members
from agent.cli.shared.step_progress import showing
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.letter_case import find_other_case
from agent.logic.catalog.rollout import is_rollout
from agent.logic.identity.publisher_scope import check_model, check_place, check_upstream
from agent.wire.answers.catalog import SubmittedDocument
from agent.wire.answers.publishing import DeploymentPlan, ModelTestLoadResult
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.engines import ENGINES
from agent.wire.model_kinds import ONNX, UPSTREAM

CHECK_TIMEOUT_S = 1800.0
"""Of silence. The agent bounds each trial, and sends interim responses during a long one."""
GOLDEN = "golden question"
"""In the reason of a model that fails on its own (``workers/runtime/smoke_tests.py``)."""


class PushSigner(Protocol):
    """Whoever signs the documents of a push."""

    @property
    def may_run_code(self) -> bool:
        """Whether the push may run code and packages that come with the model, and approve them for the site."""

    def find_signer(self) -> Ed25519PrivateKey | None:
        """Return the key; None if it is unknown until the documents are signed."""

    def publish(self, bodies: Sequence[Body]) -> list[SubmittedDocument]:
        """Sign the documents and submit them, and return what the site says of each."""


class KeySigner:
    """Signs with the caller's key."""

    may_run_code = True

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    def find_signer(self) -> Ed25519PrivateKey:
        """Return the key."""
        return self._caller.signer

    def publish(self, bodies: Sequence[Body]) -> list[SubmittedDocument]:
        """Sign the documents and submit them."""
        return submit_bodies(self._caller.client, self._caller.signer, bodies)


@dataclass(frozen=True, slots=True)
class PushResult:
    """A published version."""

    name: str
    version: str
    digest: str
    documents: list[SubmittedDocument]
    """What the site has said of each document; empty if the catalog had them already."""
    facts: Mapping[str, Any]
    """Further keys for ``--json``, which depend on the model."""
    served: WaitResult | None = None
    """None if the push has not waited for the sites."""

    @property
    def model(self) -> str:
        """``NAME:VERSION``."""
        return f"{self.name}:{self.version}"

    def as_json(self) -> Json:
        """Return what ``--json`` prints."""
        if (served := self.served) is None:
            return {"digest": self.digest, "results": self.documents, **self.facts}
        waited = {"ready": served.is_ready, "sites": [*served.sites], "paused": [*served.paused]}
        return {"digest": self.digest, **waited, **self.facts}


class NotServed(AtollError):
    """The version is published, but a site refuses it, or is not ready in time."""

    result: PushResult


@dataclass(frozen=True, slots=True)
class _Published:
    """What is known once the site has the documents."""

    plan: PushPlan
    changed: list[Body]
    documents: list[SubmittedDocument]
    expected: dict[str, str]
    """The ids of the sites that are going to serve it, by their names."""
    lacking: Sequence[str]
    """Sites that it is for, but that cannot serve its kind."""
    too_old: Sequence[str] = ()
    """Sites that it is for, but whose release refuses its signature or the size or number of its files."""


def push(args: argparse.Namespace) -> int:
    """Publish FILE as ``name:version`` and have it served."""
    try:
        result = push_model(read_push_options(args), command_caller(args))
    except NotServed as error:
        if args.json:
            print_json(error.result.as_json())
        raise
    if args.json:
        print_json(result.as_json())
    return 0


def push_for_client(args: argparse.Namespace, caller: Caller) -> Json:
    """Return the JSON of the command, and ``model`` with the version that it has chosen."""
    result = push_model(read_push_options(args), caller)
    return {**result.as_json(), "model": result.model}


def push_model(options: PushOptions, caller: Caller, signing: PushSigner | None = None) -> PushResult:
    """Publish a model and have it served. Without ``signing``, the caller's key signs.

    Raises:
        NotServed: it is published, but not ready where it is wanted.
        AtollError: it cannot be published.
    """
    signing = signing or KeySigner(caller)
    with reporting_to(caller.reporter), ExitStack() as stack:
        # All that does not depend on the model's files comes first: their download and conversion can take an hour.
        options = complete_options(options, stack)
        golden = None if options.golden is None else read_golden(options.golden)
        options = _check_allowed(options, caller, signing)

        client = caller.client
        _warn_of_other_case(client, options.name)
        options = fetch_model(client, options, stack)
        model = prepare_model(Push(client, options, stack, signing.may_run_code))
        published = client.at_one_site(lambda: _publish(options, caller, signing, model, golden))
        return _follow(options, caller, model, published)


def _check_allowed(options: PushOptions, caller: Caller, signing: PushSigner) -> PushOptions:
    """Check that the site would take the documents, and that the caller accepts what they remove.

    Returns the options with the ``scope`` of the key, and with what the formats have learnt from the site.
    """
    signer, client = signing.find_signer(), caller.client
    residency = options.residency or ()
    labels = (*residency, *options.jurisdictions)
    # A pipeline pushes all its versions again, also those of a model that its key may no longer change.
    named = f"{options.name}:{options.version}"
    is_repeated = options.no_deploy and options.version and find_body(client, ModelVersion, "model", named)
    changed = "" if is_repeated else options.name
    scope = check_can_publish(client, signer, "model", labels, model=changed, residency=" ".join(residency))
    options = replace(options, scope=scope)
    if scope.publisher is not None:
        check_model(scope.publisher, options.name)
    if scope.publisher is not None and options.upstream is not None:
        check_upstream(scope.publisher, options.upstream)
    options = consult_site(client, options)
    if options.no_deploy:
        check_no_place(options)
        return options
    drafts = draft_documents(client, options, options.kind or (ONNX if options.upstream is None else UPSTREAM))
    if scope.publisher is not None:
        check_place(scope.publisher, drafts[1])
    if confirm_losses(client, caller.confirmation, drafts).has_losses:
        caller.confirmation.is_given = True  # not asked again for the real documents
    return options


def _warn_of_other_case(client: AdminClient, name: str) -> None:
    """Warn if the push makes a new model, where the user has probably meant a version of an existing one."""
    if list_versions(client, name):
        return
    if other := find_other_case(name, (version.name for version in list_all_versions(client))):
        note(
            f"atoll: {name} is a new model beside {other}, because names are case-sensitive;"
            f" for a new version of that model, push with --name {other}"
        )


def _publish(
    options: PushOptions, caller: Caller, signing: PushSigner, model: PreparedModel, golden: str | None
) -> _Published:
    """Upload, try and publish the model. This can be repeated at another site, as it keeps nothing of the first."""
    client = caller.client
    check_room(client, options, model.files)
    warn_if_too_large(client, options, model)
    digests = hash_files(model.files)
    plan = PushPlan(client, options, model, digests, golden=golden)
    if plan.version.is_retired:
        return _Published(plan, [], [], {}, ())
    plans = confirm_losses(client, caller.confirmation, plan.documents()).plans
    selected = plans.get(options.name, DeploymentPlan(model=options.name, expected=[], losing=[]))
    site_ids = read_site_ids(client)
    too_old = (*options.scope.too_old, *warn_of_older_sites(model.files, selected))
    files = (*model.files, *plan.test_files)
    upload_files(client, files, (*digests, *hash_files(plan.test_files)), plan.version.residency)
    if options.confirm_tensors or not plan.keeps_version:
        if model.can_be_tried and not options.no_check:
            plan.version = _checked(client, plan)
        plan.version = mark_changed_tensors(
            client, plan.version, plan.metadata, plan.former_version, is_confirmed=options.confirm_tensors
        )
    # An operator who publishes it here wants it to run here. Nobody decides that from another machine.
    if model.kind.needs_approval and signing.may_run_code and not client.is_login:
        client.post("/1/code/approve", {"digest": plan.version.manifest.hex()})
    if options.receipt is not None:
        replace_file(options.receipt, json.dumps([plan.version.version, plan.version.manifest.hex()]).encode())
    changed = plan.changed()
    documents = signing.publish(changed) if changed else []
    expected = {name: site_ids.get(name, "") for name in selected.expected if name not in too_old}
    return _Published(plan, changed, documents, expected, selected.lacking or (), too_old)


def _follow(options: PushOptions, caller: Caller, model: PreparedModel, published: _Published) -> PushResult:
    """Report what is published, and wait for the sites if that is of any use."""
    client, plan = caller.client, published.plan
    version, deployment = plan.version, plan.deployment
    facts = {**model.facts, "needs_confirmation": True} if version.expected_tensors else model.facts
    result = PushResult(version.name, version.version, version.manifest.hex(), published.documents, facts)
    length = sum(file.bytes for file in model.files)
    if deployment is None:
        caller.reporter.step(_describe_undeployed(plan, length))
        return result

    _report_published(caller.reporter, plan, deployment, length)
    if not (options.sites or plan.former_version or options.scope.publisher):
        report_other_sites(client, caller.reporter, deployment)
    _warn_of_missed_sites(client, published, deployment)
    warn_of_unmeasured(client, published.changed)
    if options.no_wait or not published.expected or is_rollout(deployment):
        return result
    scaling = open_scaling_reports(client)
    if scaling.waits_for_request(deployment):
        if reason := scaling.why_no_host(deployment):
            note(f"atoll: no site can load {deployment.model} now, so its requests fail: {clean(reason)}")
            return replace(result, facts={**facts, "unplaced": reason})
        caller.reporter.step("the first request loads it")
        return result

    patience = WaitTimeouts(
        options.patience if options.timeout is None else options.timeout,
        options.allow_paused,
        "--no-wait skips this wait",
        may_return_files=plan.is_repeated,
        is_hard=options.timeout is not None,
    )
    served = wait_until_served(caller, patience, published.expected, deployment, version)
    result = replace(result, served=served)
    if failure := served.failure:
        error = NotServed(failure.what, why=failure.why, mend=failure.mend)
        error.result = result
        raise error
    if served.ready:
        caller.reporter.step(f"ready after {served.took_s:.1f} s: {abridged(served.ready, ROWS_MAX)}")
    return result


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
            "more_files": [digest.hex() for digest in version.more_files],
        }
        with showing(lambda took_s: f"test load at {client.this_site}: {span(took_s)} so far"):
            found = ModelTestLoadResult.read(client.post("/1/publishing/check", given, timeout_s=CHECK_TIMEOUT_S))
        if reason := found.not_tried:
            note(f"atoll: the model is published without a test load: {clean(reason)}")
        if metadata := found.metadata:
            plan.metadata = metadata
            for hooks in load_hooks():
                hooks.warn_of_version(client, version.name, metadata)
            if plan.former_version not in ("", version.version):
                warn_of_changed_names(client, version.name, metadata)
        # A version that is published already keeps its answers.
        may_fuse = version.may_fuse if plan.is_known else found.may_fuse is True
        return replace(version, golden=golden, may_fuse=may_fuse)

    try:
        return check(version.golden)
    except UsageError as error:
        if not plan.is_golden_inherited or GOLDEN not in error.why:
            raise
        checked = check(plan.default_golden)
        note(
            f"atoll: {version.name}:{version.version} fails the smoke test"
            " of the previous version, so it is published without it; add its own"
            " with --golden FILE"
        )
        return checked


def _describe_undeployed(plan: PushPlan, length: int) -> str:
    named = f"{plan.version.name}:{plan.version.version}"
    if plan.version.base:
        named += f" for the base {plan.version.base}"
    if plan.version.is_retired:
        return f"{named} stays retired; a push without --no-deploy brings it back"
    if plan.is_repeated:
        return f"{named} is published already, with the same bytes"
    return f"published {named} ({size(length)}) without deploying it"


def _report_published(reporter: Reporter, plan: PushPlan, deployment: Deployment, length: int) -> None:
    version = plan.version
    where = describe_sites(deployment)
    if version.kind.needs_upstream:
        where += f" with [upstreams.{version.upstream_name}]"
    if version.kind.engine:
        where += f", where {ENGINES[version.kind.engine].label} runs it as it is"
    if version.base:
        where += f", where its base {version.base} is served"
    named = f"{version.name}:{version.version}"
    if plan.is_repeated:
        reporter.step(f"{named} is published already, with the same bytes, for {where}")
        return
    reporter.step(f"published {named} ({size(length)}) for {where}")
    if version.may_fuse:
        reporter.step("on CPUs its operators are fused, which changes its predictions only by rounding")
    if plan.is_known:
        reporter.step("the file is the one that was published before")
    if plan.former_version not in ("", version.version) and not is_rollout(deployment):
        back = f"atoll rollback deployment {version.name}"
        reporter.step(f"it replaces version {plan.former_version}; {back} brings that one back")
    if is_rollout(deployment):
        reporter.step(f"it is rolled out in waves: atoll rollout status {version.name} shows the progress")


def _warn_of_missed_sites(client: AdminClient, published: _Published, deployment: Deployment) -> None:
    version = published.plan.version
    if not version.base:
        expected = [*published.expected, *published.lacking, *published.too_old]
        _warn_of_absent_sites(client, version, deployment, expected)
    elif unknown := _find_unknown_sites(client, deployment):
        names = abridged([*map(repr, unknown)], NAMES_SHOWN_MAX)
        note(f"atoll: no site {names} is known; a site serves the adapter once it has joined and serves the base")
    elif not published.expected:
        note(f"atoll: none of its sites serves its base {version.base} now; it is loaded wherever one does")
    if (version.kind.packages or version.kind.runs_library or version.base) and published.lacking:
        names = abridged([*map(clean, published.lacking)], NAMES_SHOWN_MAX)
        note(f"atoll: sites of earlier releases only forward its requests: {names}")


def _find_unknown_sites(client: AdminClient, deployment: Deployment) -> list[str]:
    rows = list_members(client) if deployment.sites else []
    known = {name for row in rows for name in (row.name, *row.aliases)}
    return [name for name in deployment.sites if name not in known]


def _warn_of_absent_sites(
    client: AdminClient, version: ModelVersion, deployment: Deployment, expected: Sequence[str]
) -> None:
    residency = ", ".join(version.residency)
    present = set(expected)
    absent = [name for name in deployment.sites if name not in present]
    rows = list_members(client) if absent else []
    members = {name: row for row in rows for name in (row.name, *row.aliases)}
    absent = [name for name in absent if name not in members or members[name].name not in present]
    if len(absent) > ROWS_MAX:
        text = "they serve it once they are alive, if its residency allows"
        note(f"atoll: {abridged(absent, NAMES_SHOWN_MAX)} do not get it now; {text}")
        return
    for name in absent:
        if (member := members.get(name)) is None:
            text = f"no site {name!r} is known; it serves the model once it joins"
        elif member.status in ("dead", "left"):
            text = f"{name} is {member.status}; it serves the model once it is back"
        elif deployment.regions and member.region not in deployment.regions:
            text = f"WARNING: {name} does not get it: it is not in the region {', '.join(deployment.regions)}"
        elif deployment.tiers and member.tier not in deployment.tiers:
            text = f"WARNING: {name} does not get it: it is not of the tier {', '.join(deployment.tiers)}"
        elif residency:
            text = (
                f"{name} does not get it: the model may be in {residency} only, and {name} is in"
                f" {clean(member.jurisdiction)}; --residency changes that"
            )
        else:
            continue
        note(f"atoll: {text}")
    if not expected and not deployment.sites:
        note("atoll: no living site may serve it yet")
