"""The catalog from a file and back: ``apply``, ``diff``, ``get``, ``history``, ``rollback``."""

import argparse
import base64
import secrets
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from agent.cli.models.absent_sites import is_catching_up, list_to_sign_again, warn_of_unheard_login_sites
from agent.cli.models.apply_waiting import read_patience, wait_for_deployments
from agent.cli.models.catalog_changes import (
    DIFFERS,
    ApplyOptions,
    CatalogChanges,
    CatalogEntry,
    list_entries,
    read_apply_options,
)
from agent.cli.models.catalog_hooks import list_feature_warnings, load_hooks
from agent.cli.models.diff_warnings import warn_of_refusals
from agent.cli.models.entry_review import EntryReview
from agent.cli.models.fallback_checks import check_fallbacks
from agent.cli.models.prune import confirm_pruning, list_changeable_records, plan_pruning
from agent.cli.models.push_documents import blobs_in
from agent.cli.models.removal_confirmation import confirm_losses
from agent.cli.models.retire import find_version
from agent.cli.models.rollout import continue_rollouts, note_outcome
from agent.cli.models.smoke_tests import without_text
from agent.cli.models.unknown_locations import warn_of_unknown_places
from agent.cli.models.unmeasured_conditions import warn_of_unmeasured
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import (
    find_body,
    load_signer,
    submit_bodies,
    submit_packed,
    unpack_body,
)
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.confirmation import confirmation_of
from agent.cli.shared.model_queries import list_all_versions, list_versions
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.cli.shared.reporting import note, reporting_to
from agent.cli.shared.site_queries import read_status
from agent.cli.shared.text_files import read_text
from agent.config.layers import problems_of_document
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.letter_case import suggest_other_case
from agent.logic.catalog.immutable_versions import content_differs
from agent.logic.catalog.pruning import list_paused_by_command
from agent.logic.catalog.rollout import at_once, is_rollout
from agent.logic.catalog.rollout import continued as continue_deployment
from agent.logic.catalog.rollout_history import find_unproven, is_same_change
from agent.logic.catalog.rollout_metrics import METRICS
from agent.logic.catalog.settings_documents import SETTINGS, with_attempt, with_waiver
from agent.logic.catalog.toml_format import DOCUMENTS_PER_FILE_MAX, changes, read_named, table_of, write
from agent.wire.answers.catalog import DocumentHistory, DocumentRow, Documents, NextStamp
from agent.wire.catalog_documents import (
    ATTEMPT_BITS,
    BY_METRIC,
    Body,
    Deployment,
    FleetSettings,
    Key,
    ModelVersion,
    Policy,
    Rollout,
    Scope,
    Stamp,
)
from agent.wire.documents.application import ApplicationEntry
from agent.wire.documents.applied_file import FILE_ENTRIES_MAX
from agent.wire.documents.kinds import key_of, kind_of
from agent.wire.limits import NAME_CHARS_MAX

FILE_BYTES_MAX = 64 << 20
"""Ten times a catalog of 50,000 documents; refuses a device given by mistake."""


def apply(args: argparse.Namespace) -> int:
    """Sign and submit the documents of the file that differ from the catalog."""
    caller, patience = command_caller(args), read_patience(args)
    result = apply_file(read_apply_options(args), caller)
    print_changes(args, result)
    if patience is not None:
        sys.stdout.flush()  # a pipeline's log shows the changes while it waits
        wait_for_deployments(caller, result.deployments, patience)
    return 0


def print_changes(args: argparse.Namespace, result: CatalogChanges) -> None:
    """Print what was applied."""
    if args.json:
        print_json(result.as_apply_json())
        return
    for entry in result.entries:
        _print_entry(entry)
    if any(entry.kind == "settings" for entry in result.changed):
        print("`atoll settings status` shows which sites take the settings, and which refuse them")


def diff(args: argparse.Namespace) -> int:
    """Print what ``apply`` would change; ``DIFFERS`` if it would change anything."""
    result = diff_file(read_apply_options(args), command_caller(args))
    if args.json:
        print_json(result.as_diff_json())
    else:
        for entry in result.entries:
            if entry.state != "unchanged":
                _print_entry(entry)
    return DIFFERS if result.differs else 0


def apply_file(options: ApplyOptions, caller: Caller) -> CatalogChanges:
    """Make the catalog what the file says, and return what that has changed."""
    return _apply(options, *_read(options.file), caller)


def apply_bodies(bodies: Iterable[Body], caller: Caller) -> CatalogChanges:
    """Do what ``apply_file`` does with a file that has these documents, and no name."""
    return _apply(ApplyOptions(Path("-")), "", {key_of(body): body for body in bodies}, caller)


def _apply(options: ApplyOptions, name: str, wanted: dict[Key, Body], caller: Caller) -> CatalogChanges:
    with reporting_to(caller.reporter):
        client = caller.client
        may_be_behind = warn_of_unheard_login_sites(client) or is_catching_up(client)
        present = _present(client)
        trained = _trained_versions(client, wanted, present)
        _check_versions(wanted, present | trained)
        _check_contents(client, wanted)
        wanted = _completed(client, wanted, present)
        _check_adapters(wanted, present | trained)
        pruning = plan_pruning(client, options, name, wanted, present)
        if not name:
            pruning.records = list_changeable_records(caller, pruning)
        wanted = trained | _with_pauses(name, wanted, present)
        differing = {key: body for key, body in wanted.items() if present.get(key) != body}
        bodies = [note_outcome(client, body, present.get(key)) for key, body in (differing | pruning.pruned).items()]
        bodies.sort(key=_submit_order)
        for hooks in load_hooks():
            hooks.check(client, bodies)
        load_part(EntryReview)(client).check(bodies, present)
        check_fallbacks(client, bodies, present)
        if bodies or pruning.records:
            signer = caller.signer
            plans = confirm_losses(client, caller.confirmation, bodies).plans
            confirm_pruning(caller.confirmation, pruning.pruned, plans)
            caller.confirmation.warn(list_feature_warnings(client, bodies, present.values()))
            # The records come last, so that a command that was interrupted prunes the rest when it is repeated.
            submit_bodies(client, signer, [*bodies, *pruning.records])
        unchanged = (body for key, body in wanted.items() if key not in differing)
        if may_be_behind and (renewed := list_to_sign_again(caller, unchanged)):
            submit_bodies(client, caller.signer, renewed)
        for hooks in load_hooks():
            hooks.after_apply(client, wanted.values())
        warn_of_unknown_places(client, bodies)
        warn_of_unmeasured(client, bodies)
    return CatalogChanges(name, tuple(list_entries(wanted, present, pruning)))


def diff_file(options: ApplyOptions, caller: Caller) -> CatalogChanges:
    """Return what ``apply_file`` would change. This needs no key."""
    with reporting_to(caller.reporter):
        name, wanted = _read(options.file)
        client = caller.client
        present = _present(client)
        warn_of_unheard_login_sites(client)
        wanted = _completed(client, wanted, present)
        pruning = plan_pruning(client, options, name, wanted, present)
        wanted = _trained_versions(client, wanted, present) | _with_pauses(name, wanted, present)
        differing = [body for key, body in wanted.items() if present.get(key) != body]
        warn_of_unknown_places(client, differing)
        warn_of_refusals(caller, wanted | pruning.pruned, present)
        for warning in list_feature_warnings(client, [*differing, *pruning.pruned.values()], present.values()):
            note(f"atoll: WARNING: {warning}")
    return CatalogChanges(name, tuple(list_entries(wanted, present, pruning)))


def get(args: argparse.Namespace) -> int:
    """Print documents as ``apply`` takes them."""
    client = admin_client(args)
    rows = _documents(client, kind=args.kind or "", name=args.name or "")
    if args.name and not rows:
        names = (row.name for row, _ in _documents(client, kind=args.kind))
        mend = suggest_other_case(args.name, names) or "atoll get shows all"
        raise NotFound(f"there is no {args.kind} {args.name!r}", mend=mend)
    if args.json:
        print_json({"documents": [_describe_document(row, body) for row, body in rows]})
        return 0
    texts = []
    for row, body in rows:
        kind = kind_of(body)
        text = write(body) if kind.summary is None else f"{kind.summary(body)}\n"
        # What ``apply`` does not take, such as a job, is a comment.
        text = text if kind.table else "".join(f"# {line}\n" for line in text.splitlines())
        texts.append(f"# signed by {_signer(row)}\n{text}" if "author_name" in row else text)
    print("\n".join(texts) or "# The catalog is empty.\n", end="")
    return 0


def history(args: argparse.Namespace) -> int:
    """Print the versions of a document that this site knows, newest first."""
    rows = _history(admin_client(args), args.kind, args.name)
    pairs = list(zip(rows, [*rows[1:], (None, None)], strict=False))
    if args.json:
        print_json(
            {
                "history": [
                    {**_describe_document(row, body), "changes": changes(former, body)}
                    for (row, body), (_, former) in pairs
                ]
            }
        )
        return 0
    print_table(
        ("stamp", "signed at", "signed by", "what changed"),
        [
            (
                _stamp(row),
                utc(row.wall_ms / 1000, with_seconds=True),
                _signer(row),
                "; ".join(changes(former, body)) or "signed again",
            )
            for (row, body), (_, former) in pairs
        ],
        nothing="No history.",
    )
    return 0


def rollback(args: argparse.Namespace) -> int:
    """Sign an earlier version of a document again, so that it is the newest."""
    client = admin_client(args)
    if args.kind == "job":
        raise UsageError(
            "a job cannot be rolled back", why="training cannot be undone", mend="atoll job cancel ends it"
        )
    documents = _history(client, args.kind, args.name)
    if not documents:
        raise NotFound(f"there is no {args.kind} {args.name} here", mend="`atoll get` shows what there is")
    (_, present), *former = documents
    if not former:
        raise NotFound(
            f"{client.this_site} knows no earlier version of {args.kind} {args.name}",
            mend="try `atoll history` at another site, or change it with `atoll apply`",
        )
    row, found = _choose_restored(args, client, documents)
    key = Key(args.kind, args.name)
    # It is signed below as it is, and could be anything, such as a version of the agent.
    if key_of(found) != key:
        raise Refused(f"the site returned a resource other than {key.kind} {key.name}")
    if found == present:
        if args.json:
            _print_changed_as_json([])
        else:
            print(f"{key.kind} {key.name} is unchanged: it has this content already")
        return 0
    if isinstance(found, ModelVersion) and isinstance(present, ModelVersion) and found.files != present.files:
        raise UsageError(
            f"model {args.name} had a different file at that time",
            why="the content of a version never changes",
            mend=f"atoll rollback deployment {present.name} goes back to the previous version",
        )
    _check_restored_terms(client, found)
    _warn_if_unproven(found, [body for _, body in documents])
    _warn_if_retired(client, found)
    restored = _to_sign_again(found, present)
    if args.dry_run:
        _print_restored(args, key, present, restored)
        return 0
    # Scripts roll back with this command in an emergency: it must never wait for a person.
    confirm_losses(client, confirmation_of(args), [found], is_needed=False)
    _warn_of_restarts(client, args, restored, present)
    changed = note_outcome(client, restored, present)
    if restored != found or changed is not restored:
        found = changed
        submit_bodies(client, load_signer(args), [found])
    else:
        # The signed bytes, as a newer version may have written fields that this one does not know.
        submit_packed(client, load_signer(args), [base64.b64decode(row.body)])
    _print_restored(args, key, present, found)
    return 0


def _choose_restored(
    args: argparse.Namespace, client: AdminClient, documents: list[tuple[DocumentRow, Body]]
) -> tuple[DocumentRow, Body]:
    if args.previous_version:
        return _of_previous_version(client, documents)
    return _previous(documents, client.this_site) if args.to is None else _of_stamp(documents[1:], args.to)


def _print_restored(args: argparse.Namespace, key: Key, present: Body, restored: Body) -> None:
    if args.json:
        _print_changed_as_json([key])
    else:
        _print_entry(CatalogEntry(key.kind, key.name, "changed", tuple(changes(present, restored))))
    _warn_if_paused(restored)


def _check_restored_terms(client: AdminClient, body: Body) -> None:
    if isinstance(body, ApplicationEntry | Scope):  # other rollbacks need not read the whole catalog
        load_part(EntryReview)(client).check([body], _present(client))


def _warn_of_restarts(client: AdminClient, args: argparse.Namespace, body: Body, present: Body) -> None:
    if isinstance(body, FleetSettings):
        others = (other for row, other in _documents(client, kind=SETTINGS) if row.name != body.name)
        confirmation_of(args).warn(list_feature_warnings(client, [body], [present, *others]))


def _previous(documents: list[tuple[DocumentRow, Body]], site: str) -> tuple[DocumentRow, Body]:
    """The version that a rollback restores; the present one if no other has passed."""
    (row, present), *former = documents
    unproven = find_unproven([body for _, body in documents])
    has_skipped = False
    for former_row, body in former:
        has_skipped |= body in unproven
        is_restored = has_skipped and _is_restored(body, present)
        # A pause with its resume leaves the same content behind, and so does the takeover of a removed key.
        is_same = (body == present and not has_skipped) or _are_same_settings(body, present)
        if not (is_same or _is_same_rollout(body, present) or body in unproven or is_restored):
            return former_row, body
    if isinstance(present, FleetSettings):
        warn_of_settings(
            row.name,
            f"{site} knows no earlier values that have passed; to withdraw it, apply it with is_active = false",
        )
    elif has_skipped:
        note(f"atoll: WARNING: {site} knows no other version that has passed its rollout")
    return row, present


def _of_previous_version(client: AdminClient, documents: list[tuple[DocumentRow, Body]]) -> tuple[DocumentRow, Body]:
    """The latest deployment of another version that is still there; one that never passed only if there is no other."""
    (_, present), *former = documents
    if not isinstance(present, Deployment):
        raise UsageError("--previous-version is for a deployment", mend="leave it out")
    others = {row.version for row in list_versions(client, present.model) if not row.is_retired} - {present.version}
    unproven = find_unproven([body for _, body in documents])
    for row, body in sorted(former, key=lambda document: document[1] in unproven):
        if isinstance(body, Deployment) and body.is_active and body.version in others:
            return row, body
    raise NotFound(
        f"{client.this_site} knows no version of {present.model} that was deployed before {present.version}",
        mend="try `atoll history` at another site, or name a version with `atoll model deploy`",
    )


def _is_restored(former: Body, present: Body) -> bool:
    """Whether the deployment has already gone back to this version, so that a further rollback goes beyond it."""
    return isinstance(former, Deployment) and is_same_change(former, present)


def _are_same_settings(former: Body, present: Body) -> bool:
    """Whether only a pause or a new try lies between them. Going back there would let the same settings spread."""
    if not (isinstance(former, FleetSettings) and isinstance(present, FleetSettings)):
        return False
    terms = present.rollout
    rollout = replace(
        former.rollout, attempt=terms.attempt, is_paused=terms.is_paused, is_urgent=terms.is_urgent, waived=terms.waived
    )
    return replace(former, rollout=rollout) == present


def _is_same_rollout(former: Body, present: Body) -> bool:
    """Whether only ``rollout pause`` or ``resume`` lies between them. Going back there would keep the same version."""
    if not (isinstance(former, Deployment) and former.rollout and isinstance(present, Deployment) and present.rollout):
        return False
    terms = replace(former.rollout, waived=present.rollout.waived)
    if is_rollout(present):
        terms = replace(terms, attempt=present.rollout.attempt, is_paused=present.rollout.is_paused)
    return former != present and replace(former, rollout=terms) == present


def _to_sign_again(former: Body, present: Body) -> Body:
    """A former document without what belonged to its own rollout."""
    if isinstance(former, FleetSettings):
        return with_waiver(with_attempt(former, secrets.randbits(ATTEMPT_BITS), is_urgent=True))
    if not (isinstance(former, Deployment) and isinstance(present, Deployment)):
        return former
    if former.version == present.version and is_rollout(present):  # undoing another change must not skip its waves
        return continue_deployment(former, present, "", 0)
    return at_once(former)


# --- reading ------------------------------------------------------------------------------------------
def _read(path: Path) -> tuple[str, dict[Key, Body]]:
    """The file's name, and the bodies that it asks for.

    Raises:
        UsageError: it cannot be read, or asks for nothing or too much.
        ConfigError: with every problem and its line.
    """
    name, found = read_named(read_text(path, FILE_BYTES_MAX), str(path), problems_of_document)
    most = FILE_ENTRIES_MAX if name else DOCUMENTS_PER_FILE_MAX
    if len(found) > most or not (found or name):
        raise UsageError(
            f"{path} has {len(found)} documents",
            why=f"it must have 1 to {most}",
            mend='write [deployment.MODEL], [policy.NAME] and [model."NAME:VERSION"]; atoll get shows the format',
        )
    return name, found


def _submit_order(body: Body) -> int:
    """The order of a change among many, which take effect one by one.

    Nothing is served before the policies that narrow it, deployed before it is published, or retired before
    its successor is deployed.
    """
    match body:
        case ModelVersion():
            return 4 if body.is_retired else 2
        case Deployment():
            return 3
        case ApplicationEntry():
            return 0
        case Policy():
            return 0 if body.is_active else 5
        case _:
            return 1


def _check_accuracy_terms(model: str, terms: Rollout) -> None:
    if bool(terms.accuracy_min) != bool(terms.holdout):
        raise UsageError(
            f"the rollout of {model} has only one of accuracy_min and holdout",
            why="accuracy is measured on the dataset that holdout names, at the sites that have it",
            mend="give both, or neither",
        )
    if terms.target and not terms.holdout:
        raise UsageError(
            f"the rollout of {model} has a target, and measures no accuracy", mend="add accuracy_min and holdout"
        )
    if (terms.inputs or terms.classes) and not terms.target:
        raise UsageError(
            f"the rollout of {model} has inputs or classes, and no target",
            mend='name the column with the labels, such as target = "label"',
        )
    if terms.answer_field and not terms.target:
        raise UsageError(
            f"the rollout of {model} has an answer_field, and no target to compare it with",
            mend="add target; for better_on, set answer_field in the dataset instead",
        )
    if terms.target.casefold() in map(str.casefold, terms.inputs):
        raise UsageError(
            f"the rollout of {model} gives the model its target", mend=f"remove {terms.target!r} from inputs"
        )


def _check_comparison(model: str, terms: Rollout) -> None:
    if terms.loss_budget and not terms.better_on:
        raise UsageError(f"the rollout of {model} has a loss_budget, and compares nothing", mend="add better_on")
    if not terms.metric:
        return
    if terms.metric not in (known := sorted({name for names in METRICS.values() for name in names})):
        raise UsageError(
            f"the rollout of {model} has the unknown metric {terms.metric!r}", mend=f"use one of {', '.join(known)}"
        )
    if not terms.better_on:
        raise UsageError(f"the rollout of {model} has a metric, and compares nothing", mend="add better_on")
    if len(terms.better_on) > (chars_max := NAME_CHARS_MAX - len(BY_METRIC + terms.metric)):
        raise UsageError(
            f"the rollout of {model} has too long a name in better_on",
            mend=f"with this metric, give the dataset a name of at most {chars_max} characters",
        )


def _trained_versions(client: AdminClient, wanted: dict[Key, Body], present: dict[Key, Body]) -> dict[Key, Body]:
    """Return documents for the jobs' versions that are deployed: new sites need them after the job forgets."""
    found: dict[Key, Body] = {}
    for body in wanted.values():
        if isinstance(body, Deployment) and body.is_active:
            key = Key("model", f"{body.model}:{body.version}")
            if key not in wanted and key not in present:
                with suppress(NotFound):
                    if (version := find_version(client, body.model, body.version)).bytes:
                        found[key] = version
    return found


def _check_versions(wanted: dict[Key, Body], present: dict[Key, Body]) -> None:
    """Refuse documents that would silently do nothing, such as a deployment of an unpublished version."""
    for body in wanted.values():
        if isinstance(body, Policy) and not (body.answer_in or body.needs_label):
            raise UsageError(
                f"policy {body.name} has no rule",
                mend='give it answer_in = ["DE"] or needs_label = true, or end it with is_active = false',
            )
        if isinstance(body, Deployment) and body.rollout is not None:
            _check_accuracy_terms(body.model, body.rollout)
            _check_comparison(body.model, body.rollout)
        if isinstance(body, Deployment) and body.is_active:
            key = Key("model", f"{body.model}:{body.version}")
            version = wanted.get(key, present.get(key))
            if version is None:
                raise UsageError(
                    f"deployment {body.model} names {key.name}, which is not in the catalog",
                    mend="atoll model push publishes it; atoll model list shows what there is",
                )
            if isinstance(version, ModelVersion) and version.is_retired:
                raise UsageError(
                    f"deployment {body.model} names {key.name}, which is retired",
                    why="sites may have deleted its files",
                    mend="atoll model push without --no-deploy publishes it again; or apply it without is_retired, if "
                    "atoll blobs list shows that somebody still has it",
                )


def _check_adapters(wanted: dict[Key, Body], present: dict[Key, Body]) -> None:
    """Refuse an adapter without a base, and what its deployment cannot choose, because it follows that base."""
    known = present | wanted
    for key, body in wanted.items():
        if body == present.get(key):
            continue
        if isinstance(body, ModelVersion) and not body.is_retired and body.kind.is_adapter != bool(body.base):
            what = "is an adapter, and has no base" if body.kind.is_adapter else "has a base, and is no adapter"
            raise UsageError(f"model {key.name} {what}", mend="push it, and copy its table from atoll get")
        if isinstance(body, Deployment) and body.is_active:
            version = known.get(Key("model", f"{body.model}:{body.version}"))
            if isinstance(version, ModelVersion) and version.base:
                _check_adapter_deployment(body, version, known.get(Key("model", version.base)))


def _check_adapter_deployment(deployment: Deployment, adapter: ModelVersion, base: Body | None) -> None:
    if deployment.replicas or deployment.asks_for_hardware:
        raise UsageError(
            f"deployment {adapter.name} asks for replicas or hardware",
            why="it is an adapter, which follows its base",
            mend=f"choose them for {adapter.base_name}",
        )
    if not isinstance(base, ModelVersion) or base.is_retired:
        state = "not in the catalog" if base is None else "retired"
        raise UsageError(
            f"{adapter.name}:{adapter.version} is an adapter of {adapter.base}, which is {state}",
            mend="push that version, or push the adapter again for another one",
        )


def _check_contents(client: AdminClient, wanted: dict[Key, Body]) -> None:
    """Refuse new bytes for a published version. The agent would refuse them too, but with all other documents."""
    models = [body for body in wanted.values() if isinstance(body, ModelVersion)]
    if not models:
        return
    rows = list_all_versions(client)
    known = {(row.name, row.version): blobs_in(row) for row in rows}
    for body in models:
        if known.get((body.name, body.version), body.files) != body.files:
            taken = [version for name, version in known if name == body.name]
            raise content_differs(body.name, body.version, taken)


def _completed(client: AdminClient, wanted: dict[Key, Body], present: dict[Key, Body]) -> dict[Key, Body]:
    """Add what a file does not say, but the catalog has."""
    wanted = continue_rollouts(client, _with_publish_times(client, wanted, present), present)
    for hooks in load_hooks():
        wanted = hooks.complete(client, wanted, present)
    return wanted


def _with_pauses(name: str, wanted: dict[Key, Body], present: dict[Key, Body]) -> dict[Key, Body]:
    """A pipeline that runs for another reason must not lift an operator's pause."""
    paused = list_paused_by_command(name, wanted, present)
    for key in paused:
        command = "rollout" if key.kind == "deployment" else "settings"
        note(f"note: {key.kind} {key.name} stays paused until `atoll {command} resume {key.name}`")
    return wanted | {key: present[key] for key in paused}


def _with_publish_times(client: AdminClient, wanted: dict[Key, Body], present: dict[Key, Body]) -> dict[Key, Body]:
    """Add the fields that catalog files lack to model versions: when, where and how each was published."""
    found, now_ms, here = dict(wanted), 0, b""
    for key, body in wanted.items():
        if isinstance(body, ModelVersion):
            former = present.get(key)
            if isinstance(former, ModelVersion):
                found[key] = replace(
                    without_text(body, former),
                    published_ms=former.published_ms,
                    origin=former.origin,
                    may_fuse=former.may_fuse,
                    pushed_with=former.pushed_with,
                    expected_tensors=former.expected_tensors,
                    tensors_confirmed_ms=former.tensors_confirmed_ms,
                    base=body.base or former.base,  # `atoll get` of 0.5 leaves out this and the next
                    gpu_needs=body.gpu_needs or former.gpu_needs,
                    outline=former.outline,
                    engine_options=former.engine_options,
                )
            else:
                now_ms = now_ms or NextStamp.read(client.get("/1/stamp")).wall_ms
                here = here or bytes.fromhex(read_status(client).site)
                found[key] = replace(without_text(body, None), published_ms=now_ms, origin=here)
    return found


def _documents(client: AdminClient, **query: str) -> list[tuple[DocumentRow, Body]]:
    rows = Documents.read(client.get("/1/documents", **query)).documents
    return [(row, unpack_body(row.body)) for row in rows]


def _present(client: AdminClient) -> dict[Key, Body]:
    return {Key(row.kind, row.name): body for row, body in _documents(client)}


def _history(client: AdminClient, kind: str, name: str) -> list[tuple[DocumentRow, Body]]:
    rows = DocumentHistory.read(client.get("/1/documents/history", kind=kind, name=name)).history
    return [(row, unpack_body(row.body)) for row in rows]


def _of_stamp(former: Iterable[tuple[DocumentRow, Body]], stamp: Stamp) -> tuple[DocumentRow, Body]:
    known = []
    for row, body in former:
        if (row.wall_ms, row.count) == (stamp.wall_ms, stamp.count):
            return row, body
        known.append(_stamp(row))
    raise NotFound(
        f"no earlier version has the stamp {stamp.wall_ms}.{stamp.count}", why=f"known here: {', '.join(known)}"
    )


# --- printing -------------------------------------------------------------------------------------------
def _warn_if_unproven(body: Body, history: list[Body]) -> None:
    if body in find_unproven(history):
        note("atoll: WARNING: that version has never passed its rollout")


def _warn_if_retired(client: AdminClient, body: Body) -> None:
    if isinstance(body, Deployment) and body.is_active:
        version = find_body(client, ModelVersion, "model", f"{body.model}:{body.version}")
        if version is not None and version.is_retired:
            note(f"atoll: WARNING: {body.model}:{body.version} was removed, and sites may have deleted its files")
        base = find_body(client, ModelVersion, "model", version.base) if version and version.base else None
        if base is not None and base.is_retired:
            note(f"atoll: WARNING: its base {base.name}:{base.version} was removed, so sites refuse that version")


def _warn_if_paused(body: Body) -> None:
    if isinstance(body, FleetSettings) and body.rollout.is_paused:
        warn_of_settings(body.name, f"that version was paused, so sites wait for `atoll settings resume {body.name}`")


def warn_of_settings(name: str, warning: str) -> None:
    """Print a warning about the settings resource of this name."""
    note(f"atoll: WARNING: settings.{clean(name)}: {clean(warning)}")


def _print_changed_as_json(keys: Iterable[Key]) -> None:
    print_json({"changed": [*map(asdict, keys)]})


def _print_entry(entry: CatalogEntry) -> None:
    said = {
        "new": "is new",
        "changed": "changes",
        "unchanged": "is unchanged",
        "adopted": "is unchanged, and is recorded as an entry of this file",
        "pruned": "is pruned",
        "kept": f"is not pruned: {entry.reason}",
    }
    print(f"{entry.kind} {clean(entry.name)} {said[entry.state]}")
    if entry.state != "pruned":
        for line in entry.changes:
            print(f"  {line}")


def _stamp(row: DocumentRow) -> str:
    return f"{row.wall_ms}.{row.count}"


def _signer(row: DocumentRow) -> str:
    key = row.author[:12]
    return f"{clean(row.author_name)} ({key})" if "author_name" in row else key


def _describe_document(row: DocumentRow, body: Body) -> dict[str, Any]:
    plain = {name: list(v) if isinstance(v, tuple) else v for name, v in table_of(body).items()}
    author = {"author": row.author}
    if "author_name" in row:
        author["author_name"] = row.author_name
    return {"kind": row.kind, "name": row.name, "stamp": _stamp(row), **author, "content": plain}
