"""Checks that the entries of applications will do what they say, before they are signed."""

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

from agent.cli.models.entry_review import EntryReview
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_all_versions
from agent.cli.shared.output import abridged
from agent.cli.shared.reporting import note
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import UsageError
from agent.logic.serving.cluster_wide_application_tokens import list_unenforced
from agent.wire.answers.application_tokens import TokenSites
from agent.wire.catalog_documents import Body, Key, ModelVersion, Scope
from agent.wire.documents.application import TARGET_SHARE, ApplicationEntry
from agent.wire.documents.kinds import key_of

NAMES_SHOWN_MAX = 8


class ApplicationReview(EntryReview):
    """Asks the site about the cluster."""

    def check(self, changed: Collection[Body], present: Mapping[Key, Body]) -> None:
        """Refuse terms that would be ignored, and name what may surprise.

        Raises:
            UsageError: an older site would accept a token without its terms, or a key has no effect.
        """
        client = self._client
        changes = {key_of(body): body for body in changed}
        names = {body.name for body in changes.values() if isinstance(body, ApplicationEntry | Scope)}
        catalog = {**present, **changes}.values()
        entries = [body for body in catalog if isinstance(body, ApplicationEntry) and body.name in names]
        if not entries:
            return
        _check_older_sites(client, entries, [body for body in catalog if isinstance(body, Scope)])
        models = {body.name for body in catalog if isinstance(body, ModelVersion)}
        models.update(row.name for row in list_all_versions(client))  # jobs publish without a document
        for entry in entries:
            _check_entry(entry, present.get(key_of(entry)), models)
        _check_residencies(client, [entry for entry in entries if entry.is_active and entry.residency])


def _check_residencies(client: AdminClient, entries: list[ApplicationEntry]) -> None:
    for residency in sorted({entry.residency for entry in entries}):
        places = ",".join(residency)
        if not TokenSites.read(client.get("/1/applications/sites", residency=places)).within:
            names = abridged([entry.name for entry in entries if entry.residency == residency], NAMES_SHOWN_MAX)
            _note(f"no site is in {places}, so every request of {names} is refused; a group must be defined first")


def _check_older_sites(client: AdminClient, entries: list[ApplicationEntry], scopes: list[Scope]) -> None:
    older = TokenSites.read(client.get("/1/applications/sites")).older
    if not older:
        return
    sites = abridged(older, NAMES_SHOWN_MAX)
    if names := list_unenforced(entries, scopes, wall_s()):
        raise UsageError(
            f"the restrictions of {abridged(names, NAMES_SHOWN_MAX)} would not hold at {sites}",
            why="a release before 0.5 knows no entries, and accepts the token that was made without one",
            mend="upgrade these sites; or apply the entry without models, residency and limits, replace the token,"
            " and then add them; atoll app remove ends an application at older sites too",
        )
    _note(f"older sites apply no entry to their own tokens, mix applications, and report no usage: {sites}")


def _check_entry(entry: ApplicationEntry, former: Body | None, models: set[str]) -> None:
    if not entry.is_active:
        _note(f"every token of {entry.name} is refused while its entry is withdrawn")
        return
    if entry.target_share != TARGET_SHARE and not (entry.first_token_ms or entry.answer_ms):
        raise UsageError(
            f"application {entry.name} has a target_share, but no target", mend="add first_token_ms or answer_ms"
        )
    if isinstance(former, ApplicationEntry) and not former.is_active:
        _note(f"the tokens of {entry.name} that were not revoked become valid again")
    for pattern in entry.models:
        if pattern not in models and not any(fnmatchcase(model, pattern) for model in models):
            _note(f"application {entry.name} names {pattern!r}, which matches no published model")


def _note(text: str) -> None:
    note(f"note: {text}")
