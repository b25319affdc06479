"""The rules for a publisher's new documents that depend on the catalog or on the time.

Only the site to which a document is submitted checks them. Sites that checked them in a sync would decide by what
they happen to have already, and their catalogs would never agree. ``identity/publisher_scope.py`` has the rules that
every site checks.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.document_lifetime import is_in_use
from agent.logic.catalog.hybrid_clock import AHEAD_MS_MAX
from agent.logic.identity.publisher_scope import (
    MODEL_KINDS,
    check_model,
    check_present_place,
    deployment_of,
    may_build_on,
    model_of,
    out_of_scope,
)
from agent.logic.identity.publishers import KeyHolder, find_holder, holders_in, may_use_model
from agent.logic.identity.reviews import id_of
from agent.logic.identity.submitters import is_own, key_of_submitter
from agent.wire.catalog_documents import Body, Deployment, Document, Job, Key, ModelVersion, Submitter
from agent.wire.documents.applied_file import AppliedFile, key_hash
from agent.wire.documents.kinds import key_of
from agent.wire.documents.publisher import KeyClaim
from agent.wire.documents.shared_dataset import SharedDataset, find_current
from agent.wire.limits import DOCUMENTS_IN_USE_MAX, DOCUMENTS_MAX
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.residency_matching import Group, stays_within

IN_USE_MAX: Final = DOCUMENTS_IN_USE_MAX // 10
SIGNED_MAX: Final = DOCUMENTS_MAX // 10
"""One key's share of the catalog, so that a pipeline in a loop leaves room for everybody else."""


class PublisherRules(Struct):
    """What one site knows at one time."""

    catalog: Catalog
    versions: Mapping[tuple[str, str], ModelVersion]
    """By name and version, including those that jobs have published."""
    results: Mapping[str, Iterable[bytes]]
    """Digests of the parameters and models that each job has made, by its id."""
    groups: Sequence[Group]
    admins: Iterable[bytes]
    now_ms: int

    def check(self, holder: KeyHolder, documents: Sequence[tuple[Document, Body]]) -> None:
        """Raise ``Refused`` unless the publisher may submit all these now; ``holder`` is from ``holder_of``."""
        if holder.refusal is not None:
            raise holder.refusal
        if holder.is_invitation and len(documents) > 1:
            raise Refused(f"the invitation of {holder.name} works once")
        for document, body in documents:
            # The stamp decides which of two changes wins, and is the time that the history shows.
            if document.stamp.wall_ms < self.now_ms - AHEAD_MS_MAX:
                key = key_of(body)
                raise Refused(f"{key.kind} {key.name} was signed too long ago", mend="run the command again")
            self._check_body(holder, body)
        self._check_room(holder, [body for _, body in documents])

    def _check_body(self, holder: KeyHolder, body: Body) -> None:
        if isinstance(body, Job) and self.catalog.get(key_of(body)):
            return  # its terms cannot change, and whoever has submitted it must be able to stop it
        if model := model_of(body):
            self.check_model(holder, model)
        match body:
            case ModelVersion():
                self.check_residency(holder, body.name, body.residency, body.version)
                self._check_files(holder, {*body.blobs}, body.residency)
            case Job():
                if body.publish:
                    self.check_residency(holder, body.publish, body.residency)
                self._check_files(holder, {body.start, body.base, body.code, body.wheels} - {b""}, body.residency)
            case SharedDataset():
                if body.is_active and (known := find_current(self.catalog.of_kind(SharedDataset), body.dataset)):
                    self._check_within(holder, body.residency, known.residency, f"dataset {known.title}")
                self._check_files(holder, {body.index}, body.residency)
            case AppliedFile():
                self._check_record(holder, body)
            case KeyClaim():
                self._check_new_key(body)
            case _:
                pass

    def check_model(self, holder: KeyHolder, model: str) -> None:
        """Raise ``Refused`` unless the model is the publisher's, and is served at none but its sites."""
        check_model(holder.publisher, model)
        for deployment in self._deployments(model):
            check_present_place(holder.publisher, deployment)

    def _deployments(self, model: str) -> list[Deployment]:
        """Without a deployment of its own, a model is served where the jobs say that have published it."""
        if (written := self._deployment(model)) is not None:
            return [written] if written.is_active else []
        jobs = (job for job in self.catalog.of_kind(Job) if job.publish == model)
        return [deployment_of(job) for job in jobs if job.repeat or not job.is_cancelled]

    def _deployment(self, model: str) -> Deployment | None:
        entry = self.catalog.get(Key("deployment", model))
        return entry.body if entry is not None and isinstance(entry.body, Deployment) else None

    def check_residency(self, holder: KeyHolder, model: str, residency: tuple[str, ...], version: str = "") -> None:
        """Raise ``Refused`` if a version would lose a part of its residency, or of that of the deployed version."""
        if (known := self.versions.get((model, version))) is None and (deployed := self._deployment(model)):
            known = self.versions.get((model, deployed.version))
        if known is not None:
            self._check_within(holder, residency, known.residency, f"{known.name}:{known.version}")

    def _check_within(self, holder: KeyHolder, residency: tuple[str, ...], limit: tuple[str, ...], what: str) -> None:
        if not stays_within(residency, limit, self.groups):
            raise Refused(
                f"{holder.name} may not lift a residency",
                why=f"{what} may be in {', '.join(limit)} only",
                mend="keep that residency or a part of it; only an admin can widen it",
            )

    def _check_files(self, holder: KeyHolder, files: set[bytes], residency: tuple[str, ...]) -> None:
        """Sites fetch a file by its digest, which is no secret, so naming a file is enough to get a copy of it."""
        users: dict[bytes, list[_User]] = {}
        for user in self._users(holder) if files else ():
            for digest in files & user.files:
                users.setdefault(digest, []).append(user)
        for found in users.values():
            if not (allowed := [user for user in found if user.is_allowed]):
                raise out_of_scope(holder.publisher, f"use a file of {found[0].name}", "--uses")
            if not any(stays_within(residency, user.residency, self.groups) for user in allowed):
                self._check_within(holder, residency, allowed[0].residency, f"a file of {allowed[0].name}")

    def _users(self, holder: KeyHolder) -> Iterator["_User"]:
        publisher = holder.publisher
        for version in self.versions.values():
            is_allowed = may_build_on(publisher, version.name)
            yield _User(f"{version.name}:{version.version}", _own_files(version), version.residency, is_allowed)
        for dataset in self.catalog.of_kind(SharedDataset):
            is_allowed = dataset.may_be_read_by(holder.name) or may_build_on(publisher, dataset.dataset)
            yield _User(f"dataset {dataset.title}", {dataset.index}, dataset.residency, is_allowed)
        keys = [other.author for other in holders_in(self.catalog) if other.name == holder.name]
        for job in self.catalog.of_kind(Job):
            is_submitter = any(is_own(job.id, author) for author in keys)
            is_allowed = is_submitter or bool(job.publish and may_build_on(publisher, job.publish))
            files = {*self.results.get(job.id, ()), job.start, job.base}
            if not job.residency:
                files.discard(job.base)  # teams often tune the same public model
            yield _User(f"job {job.id}", files, job.residency, is_allowed)

    def _check_record(self, holder: KeyHolder, record: AppliedFile) -> None:
        """A record says what ``--prune`` withdraws, also if an admin applies a file of that name."""
        known = self.catalog.get(key_of(record))
        former = known.body.entries if known is not None and isinstance(known.body, AppliedFile) else ()
        listed = {entry.key for entry in (*former, *record.entries)}
        for entry in self.catalog:
            key = entry.head.key
            is_its_own = key.kind in MODEL_KINDS and may_use_model(holder, model_of(entry.body))
            if not is_its_own and key_hash(key) in listed:
                raise Refused(
                    f"{holder.name} may not apply a file with the name {record.name!r}",
                    why=f"a file of that name has {key.kind} {key.name}, which this key may not change",
                    mend="give the file another name",
                )

    def _check_new_key(self, claim: KeyClaim) -> None:
        author = id_of(claim.key)
        is_submitter = key_of_submitter(author, self.catalog.of_kind(Submitter)) is not None
        if author in self.admins or is_submitter or find_holder(author, holders_in(self.catalog)):
            raise Refused("the cluster knows this key already", mend="accept the invitation with a new key")

    def _check_room(self, holder: KeyHolder, bodies: Sequence[Body]) -> None:
        before = {entry.head.key: entry.body for entry in self.catalog if entry.document.author == holder.author}
        after = before | {key_of(body): body for body in bodies}
        in_use = sum(map(is_in_use, after.values()))
        if in_use > max(IN_USE_MAX, sum(map(is_in_use, before.values()))):
            raise Refused(
                f"{holder.name} has too many versions and deployments",
                why=f"one publisher's key may have {IN_USE_MAX:,} in use",
                mend="atoll model retire NAME:VERSION frees the place of a version immediately",
            )
        is_growing = any(self.catalog.get(key_of(body)) is None for body in bodies)
        if is_growing and len(after) > SIGNED_MAX:
            raise Refused(
                f"{holder.name} has signed too many resources",
                why=f"one publisher's key may have {SIGNED_MAX:,} in the catalog, with jobs and withdrawn ones",
                mend=f"an admin can give it a new key: atoll publisher add {holder.name}",
            )


class _User(Struct):
    """A version, dataset or job with its files."""

    name: str
    files: set[bytes]
    residency: tuple[str, ...]
    is_allowed: bool
    """Whether the publisher may use these files too."""


def _own_files(version: ModelVersion) -> set[bytes]:
    """Return the files that are somebody's own work, and not those that unrelated models may have in common."""
    kind, files = version.kind, set[bytes](version.blobs)
    if kind.needs_upstream or kind.is_attached:
        return set()  # the name of a server's model, or a job's code, which may be that of a recipe
    if kind.needs_approval:
        files.discard(version.weights)  # packages
    is_only_graph = version.weights and not (kind.needs_approval or kind.engine)
    if is_only_graph or kind.runs_library or kind.engine in FOLDER_KINDS:
        files.discard(version.manifest)  # a common architecture and tokenizer, or a list of packages
    return files
