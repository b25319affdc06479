"""The kinds of catalog documents: one row says how a kind is packed, named, checked, ended and written in files."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, Final, Generic, Literal, TypeVar

from agent.foundation.errors import Malformed
from agent.foundation.toml_reading import Rule
from agent.wire import catalog_documents as bodies
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Body, ContinuousJob, ContinuousTrees, Job, Key, ProtectedJob, UnknownDocument
from agent.wire.documents import file_tables as tables
from agent.wire.documents.application import (
    APPLICATION,
    IS_APPLICATION,
    TOKEN,
    ApplicationEntry,
    ApplicationTable,
    EntryToken,
)
from agent.wire.documents.applied_file import FILE, AppliedFile
from agent.wire.documents.fallback import FALLBACK, Fallback, FallbackTable
from agent.wire.documents.publisher import KEY_CLAIM, PUBLISHER, KeyClaim, Publisher
from agent.wire.documents.retired_issuer import RETIREMENT, RetiredIssuer
from agent.wire.documents.shared_dataset import DATASET, SharedDataset
from agent.wire.documents.site_move import MOVE, SiteMove
from agent.wire.documents.stream import Stream, StreamTable
from agent.wire.limits import OLDER_MODEL_FILES_MAX
from agent.wire.messagepack_codec import Tagged

B = TypeVar("B", bound=Body)
Texts = Callable[[B], tuple[str, ...]]


@dataclass(frozen=True)
class DocumentKind(Generic[B]):
    """One row of ``KINDS``. The defaults suit a body with the fields ``kind``, ``name`` and ``is_active``."""

    tag: int
    """Part of the signed bytes, so it never changes and is never reused."""
    name: str
    """As in keys, commands and catalog files."""
    body: type[B]
    key: tuple[str, ...] = ("name",)
    """The fields that identify a document; ``Key.name`` joins them with ``:``."""

    # Every site checks these texts before it takes a document, because they become file names and database keys.
    names: Texts[B] = lambda _: ()
    """Names of sites, regions and the like, in lower case."""
    models: Texts[B] = lambda _: ()
    """Names of models and versions, which may have capitals."""
    jurisdictions: Texts[B] = lambda _: ()

    ending: Mapping[str, object] = field(default_factory=lambda: {"is_active": False})
    """The fields that withdraw a document; empty: an admin cannot withdraw it."""
    is_in_use: Callable[[B], bool] = field(default=attrgetter("is_active"))
    """Whether it counts against ``DOCUMENTS_IN_USE_MAX``."""
    expires: bool = False
    """Withdrawn documents are removed in the end (``catalog/document_lifetime.py``); otherwise they stay for ever."""

    signer: Literal["admin", "admin without browser", "admin or submitter", "reviewer", "invitation"] = "admin"
    """A publisher may sign some documents in an admin's place (``identity/publisher_scope.py``)."""
    effect: Literal["runs", "grants", "restricts", "other"] = "runs"
    """Whether it starts work, lets in the holder of a secret, or forbids something. This decides what remains of it
    when its signer is removed (``catalog/orphans.py``)."""
    needs: Callable[[B], Capability] = lambda _: Capability.BASE
    """A state sync withholds the document from sites without this capability. A new kind does not require one."""

    table: type | None = None
    """The keys of ``[KIND.NAME]`` in catalog files, each named as a field of the body; None: files cannot hold it."""
    table_name: Rule = tables.IS_NAME
    """What NAME must look like there."""
    summary: Callable[[B], str] | None = None
    """The comment that ``atoll get`` prints for a kind that a command of its own writes."""


def _examples(*patterns: str) -> tuple[str, ...]:
    """Return names that match the patterns, so that a pattern can be checked like a name."""
    return tuple(pattern.replace("*", "x") for pattern in patterns)


def capability_for_version(version: bodies.ModelVersion) -> Capability:
    """What a site needs to read the model version."""
    return Capability.STREAMS_BLOBS if len(version.files) > OLDER_MODEL_FILES_MAX else Capability.BASE


def capability_for_job(job: Job) -> Capability:
    """What a site needs to read the job."""
    if job.publish_base:
        return Capability.ENGINES
    if job.is_split:
        return Capability.SPLITS_JOBS
    if job.privacy.group_column:
        return Capability.PERSONS
    if job.repeat:
        return Capability.STANDING_TREES if job.trees else Capability.STANDING_JOBS
    return Capability.PRIVACY if job.is_protected else Capability.BASE


def _models_of_job(job: Job) -> tuple[str, ...]:
    if job.publish_base:
        name, _, version = job.publish_base.partition(":")
        return job.publish, name, version
    return (job.publish,) if job.publish else ()


_ROWS: Final[tuple[DocumentKind[Any], ...]] = (
    DocumentKind[bodies.ModelVersion](
        1,
        "model",
        bodies.ModelVersion,
        key=("name", "version"),
        models=lambda version: (version.name, version.version),
        jurisdictions=lambda version: version.residency,
        ending={"is_retired": True},
        is_in_use=lambda version: not version.is_retired,
        expires=True,
        needs=capability_for_version,
        table=tables.ModelTable,
        table_name=tables.IS_VERSION,
    ),
    DocumentKind[bodies.Deployment](
        2,
        "deployment",
        bodies.Deployment,
        key=("model",),
        names=lambda deployment: (*deployment.sites, *deployment.regions),
        models=lambda deployment: (deployment.model, deployment.version),
        jurisdictions=lambda deployment: deployment.jurisdictions,
        table=tables.DeploymentTable,
        table_name=tables.IS_MODEL,
    ),
    DocumentKind[Job](
        3,
        "job",
        Job,
        key=("id",),
        names=lambda job: (job.recipe, job.shared_name or job.dataset, *job.deploy_sites),
        models=_models_of_job,
        jurisdictions=lambda job: job.residency,
        ending={"is_cancelled": True},
        is_in_use=lambda _: False,  # jobs end by themselves
        expires=True,
        signer="admin or submitter",
        needs=capability_for_job,
    ),
    DocumentKind[bodies.Policy](
        4,
        "policy",
        bodies.Policy,
        names=lambda policy: (policy.name,),
        models=lambda policy: _examples(*policy.models, *policy.applications),
        jurisdictions=lambda policy: (*policy.answer_in, *policy.origins),
        effect="restricts",
        table=tables.PolicyTable,
    ),
    DocumentKind[bodies.Scope](
        5,
        "scope",
        bodies.Scope,
        names=lambda scope: (scope.name,),
        jurisdictions=lambda scope: scope.jurisdictions,
        effect="grants",
        table=tables.ScopeTable,
    ),
    DocumentKind[bodies.Submitter](
        6,
        "submitter",
        bodies.Submitter,
        names=lambda submitter: (submitter.name,),
        effect="grants",
        table=tables.SubmitterTable,
    ),
    DocumentKind[bodies.Release](
        7,
        bodies.RELEASE,
        bodies.Release,
        names=lambda release: (release.name, *release.sites),
        models=lambda release: (release.version,),
        ending={"is_withdrawn": True},
        is_in_use=lambda _: True,
        signer="admin without browser",
        effect="other",
        summary=lambda release: f"{release.name} {release.version}: atoll upgrade status",
    ),
    DocumentKind[bodies.FleetSettings](
        8,
        "settings",
        bodies.FleetSettings,
        names=lambda settings: (settings.name, *settings.sites, *settings.regions, *settings.labels),
        jurisdictions=lambda settings: settings.jurisdictions,
        effect="restricts",
        table=tables.SettingsTable,
    ),
    DocumentKind[bodies.Reviewer](
        9,
        "reviewer",
        bodies.Reviewer,
        names=lambda reviewer: (reviewer.owner,),
        ending={"is_active": False, "kept": ()},
        effect="grants",
        summary=lambda reviewer: f"reviewer {reviewer.owner}: atoll reviewer list",
    ),
    DocumentKind[bodies.Review](
        10,
        "review",
        bodies.Review,
        ending={},
        is_in_use=lambda review: review.is_approved,
        signer="reviewer",
        effect="other",
        needs=lambda _: Capability.LONG_LISTS,
        summary=lambda review: f"review of code {review.code.hex()[:12]}: atoll code list",
    ),
    DocumentKind[bodies.EnrolmentKey](
        11,
        bodies.ENROLMENT,
        bodies.EnrolmentKey,
        names=lambda key: (key.name, *_examples(key.names), key.region, *key.roles),
        jurisdictions=lambda key: (key.jurisdiction,),
        effect="grants",
        summary=lambda key: f"enrolment key {key.name}: atoll enrol key list",
    ),
    # Tag 12 is ``PROTECTED_JOB_TAG``, and 20 to 22 and 30 are the other forms of a job, below.
    DocumentKind[Stream](
        13,
        "stream",
        Stream,
        names=lambda stream: (stream.name, *_examples(stream.source), *filter(None, [stream.sink])),
        models=lambda stream: tuple(stream.model.split(":", 1)),
        table=StreamTable,
    ),
    DocumentKind[RetiredIssuer](
        14,
        RETIREMENT,
        RetiredIssuer,
        names=lambda issuer: (issuer.name,),
        effect="restricts",
        summary=lambda issuer: f"retirement of issuer {issuer.name[:8]}: atoll trust",
    ),
    DocumentKind[SiteMove](
        15,
        MOVE,
        SiteMove,
        names=lambda move: (move.name, move.site_name, move.region, *move.aliases),
        jurisdictions=lambda move: (move.jurisdiction,),
        is_in_use=lambda _: False,  # there is at most one for each site
        summary=lambda move: (
            f"site {move.name[:8]} as {move.site_name} ({move.region}, {move.tier}, {move.jurisdiction})"
        ),
    ),
    DocumentKind[AppliedFile](
        16,
        FILE,
        AppliedFile,
        names=lambda file: (file.name,),
        ending={"entries": ()},
        is_in_use=lambda file: bool(file.entries),
        effect="other",
        summary=lambda file: f"file {file.name} was applied from {file.path!r}: atoll diff --prune",
    ),
    DocumentKind[ApplicationEntry](
        17,
        APPLICATION,
        ApplicationEntry,
        names=lambda entry: (entry.name,),
        models=lambda entry: _examples(*entry.models),
        jurisdictions=lambda entry: entry.residency,
        effect="restricts",
        table=ApplicationTable,
        table_name=IS_APPLICATION,
    ),
    DocumentKind[EntryToken](
        18,
        TOKEN,
        EntryToken,
        names=lambda token: (token.name, token.application),
        jurisdictions=lambda token: token.jurisdictions,
        effect="grants",
        summary=lambda token: f"token {token.name} of {token.application}: atoll app token list",
    ),
    DocumentKind[Fallback](
        19,
        FALLBACK,
        Fallback,
        names=lambda fallback: (fallback.name,),
        models=lambda fallback: (fallback.requested, fallback.model),
        table=FallbackTable,
        table_name=tables.IS_MODEL,
    ),
    DocumentKind[Publisher](
        23,
        PUBLISHER,
        Publisher,
        names=lambda grant: (grant.owner, *grant.sites, *grant.regions, *_examples(*grant.upstreams)),
        models=lambda grant: _examples(*grant.models, *grant.uses),
        effect="grants",
        summary=lambda grant: f"publisher {grant.owner}: atoll publisher list",
    ),
    DocumentKind[KeyClaim](
        24,
        KEY_CLAIM,
        KeyClaim,
        names=lambda claim: (claim.name,),
        ending={},
        is_in_use=lambda _: False,  # there is at most one for each publisher
        signer="invitation",
        effect="other",
        needs=lambda _: Capability.PUBLISHERS,
        summary=lambda claim: f"accepted invitation {claim.name[:8]}: atoll publisher list",
    ),
    DocumentKind[SharedDataset](
        25,
        DATASET,
        SharedDataset,
        names=lambda version: (version.name, version.dataset),
        jurisdictions=lambda version: version.residency,
        expires=True,
        summary=lambda version: f"dataset {version.title}: atoll dataset list",
    ),
)
PROTECTED_JOB_TAG: Final = 12
STANDING_JOB_TAG: Final = 20
STANDING_TREES_TAG: Final = 21
PERSON_JOB_TAG: Final = 22
SPLIT_JOB_TAG: Final = 30
_UNKNOWN: Final = DocumentKind[UnknownDocument](
    0,
    "",
    UnknownDocument,
    names=lambda document: (document.kind, document.name),
    ending={},
    is_in_use=lambda _: True,
    effect="other",
    summary=lambda document: f"{document.kind} {document.name}: made by a newer version of Atoll",
)

KINDS: Final = {kind.name: kind for kind in _ROWS}
FILE_KINDS: Final = tuple(kind.name for kind in _ROWS if kind.summary is None)
"""The kinds that ``atoll get`` prints as TOML, and that it and ``atoll history`` take as an argument."""
_BY_BODY: Final = {kind.body: kind for kind in (*_ROWS, _UNKNOWN)}


def kind_of(body: B) -> DocumentKind[B]:
    """Return the row for a body."""
    return _BY_BODY[type(body)]


def key_of(body: Body) -> Key:
    """Return the key of a document with this body."""
    if isinstance(body, UnknownDocument):
        return Key(body.kind, body.name)
    kind = kind_of(body)
    return Key(kind.name, ":".join([getattr(body, name) for name in kind.key]))


class _Bodies(Tagged):
    """Packs jobs and deployments in a form that older sites cannot misread; callers never see that form."""

    def pack(self, message: object) -> bytes:
        if isinstance(message, bodies.Deployment) and (terms := message.rollout) and terms.better_on:
            if terms.metric:
                terms = replace(terms, better_on=terms.better_on + bodies.BY_METRIC + terms.metric, metric="")
            message = replace(message, rollout=replace(terms, is_paused=True, is_resumed=not terms.is_paused))
        if isinstance(message, Job) and message.travels_as_split:
            return super().pack(bodies.SplitJob(message))
        if isinstance(message, Job) and message.privacy.group_column:
            return super().pack(bodies.PersonJob(message))
        if isinstance(message, Job) and message.repeat:
            return super().pack(ContinuousTrees(message) if message.trees else ContinuousJob(message))
        return super().pack(ProtectedJob(message) if isinstance(message, Job) and message.is_protected else message)

    def _decode(self, plain: Any) -> Any:
        body = super()._decode(plain)
        if isinstance(body, bodies.Deployment) and (terms := body.rollout) and terms.better_on:
            dataset, _, metric = terms.better_on.partition(bodies.BY_METRIC)
            terms = replace(terms, is_paused=terms.is_paused and not terms.is_resumed, is_resumed=False)
            return replace(body, rollout=replace(terms, better_on=dataset, metric=metric))
        return _checked_job(body) if isinstance(body, _JobForm) else body


_JobForm = Job | ProtectedJob | ContinuousJob | ContinuousTrees | bodies.PersonJob | bodies.SplitJob


def _checked_job(form: _JobForm) -> Job:
    """Return the job in ``form``; raises ``Malformed`` if older sites could read it, and would ignore some keys."""
    job = form if isinstance(form, Job) else form.job
    if job.travels_as_split != isinstance(form, bodies.SplitJob):
        raise Malformed("a job's dataset, round length, exchange or adapter is in a form that older sites would ignore")
    if job.travels_as_split:
        return job
    if isinstance(form, bodies.PersonJob):
        if not job.privacy.group_column:
            raise Malformed("a job that protects persons names no group_column")
        return job
    if isinstance(form, Job) and job.is_protected:
        raise Malformed("a job's protection is in a form that older sites would ignore")
    if job.privacy.group_column:
        raise Malformed("a job's group_column is in a form that older sites would ignore")
    if bool(job.repeat) != isinstance(form, ContinuousTrees if job.trees else ContinuousJob):
        raise Malformed("a job's repeat is in a form that older sites would ignore")
    return job


BODIES: Final = _Bodies(
    {kind.tag: kind.body for kind in _ROWS}
    | {PROTECTED_JOB_TAG: ProtectedJob, STANDING_JOB_TAG: ContinuousJob, STANDING_TREES_TAG: ContinuousTrees}
    | {PERSON_JOB_TAG: bodies.PersonJob, SPLIT_JOB_TAG: bodies.SplitJob},
    UnknownDocument,
)
