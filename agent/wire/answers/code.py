"""The code of jobs and models, and its approval."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.jobs import RowsVerdict
from agent.wire.answers.models import VersionState


class CodeJob(JsonObject):
    """A job that has the code."""

    id: str
    dataset: str
    state: str
    """``allowed``, ``refused`` or ``over``."""
    reason: str
    """Why this site takes no part."""
    is_preparing: bool = False


class CodeUsers(JsonObject):
    """The jobs and models that have some code."""

    digest: str
    jobs: list[CodeJob]
    models: Sequence[VersionState] = ()
    """The state is ``elsewhere`` if this site is not to serve the version."""


class CodeSignature(JsonObject):
    """A reviewer's signature."""

    name: str
    key: str
    """Its id."""
    counts: bool
    """At this site."""


class CodeRow(CodeUsers):
    """Some code, and who has approved it."""

    author: str
    approved_at: float | None
    """By the operator, in Unix seconds."""
    approved_by: Sequence[str] = ()
    """This site's reviewers, if there are enough."""
    refused: bool = False
    """By the operator."""
    reviews: Sequence[CodeSignature] = ()
    is_here: bool


class CodeList(JsonObject):
    """``GET /1/code``."""

    code: list[CodeRow]


class CodeDecision(CodeUsers):
    """``POST /1/code/approve`` and ``POST /1/code/revoke``."""

    approved: bool
    warning: str = ""
    """Too few witnesses have acknowledged a revocation."""


class BundleWheel(JsonObject):
    """A package that comes with the code."""

    file: str
    bytes: int
    sha256: str


class FittedFile(JsonObject):
    """A saved model that the code loads."""

    path: str
    sha256: str


class SourceFile(JsonObject):
    """A file of the code."""

    path: str
    content: str
    """In base64."""


class BundleContent(JsonObject):
    """``GET /1/code/{digest}``; see ``CodeBundle``."""

    digest: str
    main: str
    needs: list[str]
    classes: dict[str, list[str]]
    types: Mapping[str, str] = MappingProxyType({})
    arguments: str
    share: Sequence[str] = ()
    processes: int = 1
    time_column: str = ""
    group_column: str = ""
    predict: bool = False
    wheels: Sequence[BundleWheel] = ()
    fitted: Sequence[FittedFile] = ()
    files: list[SourceFile]


class TriedJob(JsonObject):
    """A job whose code was tried."""

    id: str
    dataset: str


class CodeDryRun(TriedJob, RowsVerdict):
    """How a job's code has fared on this site's rows."""

    example: str
    """The first error."""


class CodeDryRuns(JsonObject):
    """``POST /1/code/try``."""

    digest: str
    jobs: list[CodeDryRun]


class MissingApproval(JsonObject):
    """What some code still lacks at a site."""

    refused: bool
    """By the operator."""
    missing: int
    """The number of signatures; 0 if the site has no reviewers."""
    reviewers: list[str]
    """Some who have not signed."""


class WaitingSite(MissingApproval):
    """A site at which the code lacks only approval."""

    site: str


class ApprovedBefore(JsonObject):
    """The latest approved code of a job or model of the same name."""

    digest: str
    of: str
    by: list[str]


class AskedSites(JsonObject):
    """Which sites have told what they wait for."""

    asked: int
    living: int
    silent: list[str]
    """Those that were asked in vain."""
    unanswered: Sequence[Unanswered] = ()


class CodeReview(CodeRow, AskedSites):
    """``GET /1/reviews/{digest}``."""

    waiting: list[WaitingSite]
    previous: ApprovedBefore | None


class ReviewedCode(CodeRow):
    """The code of some job or model."""

    waiting: int
    """The number of sites."""
    at: float
    """When it first appeared, in Unix seconds."""


class ReviewOverview(AskedSites):
    """``GET /1/reviews``."""

    code: list[ReviewedCode]


class ReviewDraft(JsonObject):
    """``POST /1/reviews``."""

    bodies: list[str]
    """The document to sign, in base64."""
