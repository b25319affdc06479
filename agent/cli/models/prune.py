"""``--prune`` of ``atoll apply`` and ``diff``: identifies the file, and warns of what is withdrawn."""

from collections.abc import Mapping
from dataclasses import replace

from agent.cli.models.catalog_changes import ApplyOptions
from agent.cli.models.git_checkout import identify_repository, path_in_checkout
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX, confirm
from agent.cli.shared.caller import Caller
from agent.cli.shared.catalog_document_submission import check_can_publish
from agent.cli.shared.client import AdminClient
from agent.cli.shared.confirmation import Confirmation
from agent.cli.shared.model_queries import list_all_versions
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.logic.catalog.pruning import Entries, Pruning, is_same_file, plan, plan_without_name, record_of
from agent.logic.identity.publisher_scope import may_apply_file
from agent.logic.identity.submitters import author_of
from agent.wire.answers.catalog import Documents
from agent.wire.answers.publishing import DeploymentPlan
from agent.wire.catalog_documents import Deployment, Key, Submitter
from agent.wire.documents.applied_file import FILE, AppliedFile


def plan_pruning(client: AdminClient, options: ApplyOptions, name: str, wanted: Entries, present: Entries) -> Pruning:
    """Return what the file with this name prunes and records.

    Raises:
        UsageError: it is not certain which entries have come from it.
    """
    if not name:
        if options.prune:
            raise UsageError(
                f"--prune needs a name in {options.file}",
                why="its path does not identify it in other checkouts, so no site knows which entries came from it",
                mend='add a first line such as name = "shops", and apply the file once before you remove entries',
            )
        return plan_without_name(wanted, present)
    path, repository = path_in_checkout(options.file), identify_repository(options.file)
    if (record := record_of(name, present)) is None:
        record = AppliedFile(FILE, name, path)
        if options.prune:
            note(f"note: nothing is pruned, as no entry has come from a file named {name!r}")
    elif options.same_file:
        record = replace(record, path=path, repository=repository)
    elif not is_same_file(record, path, repository, wanted):
        owner = f"{clean(record.path)} of another repository" if path == record.path else clean(record.path)
        raise UsageError(
            f"the name {name!r} belongs to {owner}, and {path} may be another file",
            why="two files with one name would prune each other's entries",
            mend="give this file a name of its own; or add --same-file if it was moved or renamed",
        )
    elif options.prune and path == "-" and record.path != path:
        note(f"atoll: WARNING: the name {name!r} belongs to {clean(record.path)}; the input is taken to be that file")
    pruning = plan(record, wanted, present, _needed(client, present) if options.prune else {}, prune=options.prune)
    # Only with another change: applying an unchanged file needs no key.
    pruning.records = [replace(record, repository=record.repository or repository) for record in pruning.records]
    return pruning


def list_changeable_records(caller: Caller, pruning: Pruning) -> list[AppliedFile]:
    """For a file without a name: return the records that the caller's key may change, and say what that means."""
    records = pruning.records
    if records and (publisher := check_can_publish(caller.client, caller.signer, FILE).publisher) is not None:
        records = [record for record in records if may_apply_file(publisher, record.name)]
    for record in records:
        note(
            f"note: --prune of the file {record.name!r} spares these entries, until you apply them from that file again"
        )
    return records


def confirm_pruning(confirmation: Confirmation, pruned: Entries, plans: Mapping[str, DeploymentPlan]) -> None:
    """Ask or warn as for other removals, since a line may be missing by mistake; ``plans``: of ``confirm_losses``."""
    losses = [
        f"{abridged(losing, NAMES_SHOWN_MAX)} would lose {key.name}"
        for key in pruned
        if key.kind == "deployment" and key.name in plans and (losing := plans[key.name].losing)
    ]
    confirm(confirmation, "; ".join(losses))
    confirmation.warn([f"--prune withdraws {key.kind} {key.name}" for key in pruned if key.kind != "deployment"])


def _needed(client: AdminClient, present: Entries) -> dict[Key, str]:
    """The entries on which training jobs depend."""
    deployed = {body.model for body in present.values() if isinstance(body, Deployment) and body.is_active}
    authors = {row.author for row in Documents.read(client.get("/1/documents", kind="job")).documents}
    return {
        Key("model", f"{row.name}:{row.version}"): "it is served as the newest result of a training job"
        for row in list_all_versions(client)
        if row.deployed and row.name not in deployed
    } | {
        key: f"it has jobs, which `atoll submitter remove {key.name}` keeps"
        for key, body in present.items()
        if isinstance(body, Submitter) and author_of(body).hex() in authors
    }
