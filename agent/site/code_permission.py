"""Decides which code of jobs and models may run at this site.

The operator sets this for each data set, and for all models together: no code, code approved by its digest, or all
signed code. In every case the site must have the code and the packages that the code needs.
"""

from collections.abc import Callable, Mapping, Sequence

from packaging.tags import Tag

from agent.bundles.code_bundle import parse_bundle
from agent.bundles.locked_wheels import wheels_needed
from agent.federation.state.events import (
    AttemptEnded,
    Check,
    Checked,
    Evaluate,
    Evaluated,
    Export,
    Initialise,
    JobEvent,
    Train,
    WorkFailed,
)
from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Job, ModelVersion

APPROVED_KEY = "code_approved "
"""Start of the key of each ``meta`` row with an approval; the digest in hex follows. Value: Unix time."""
READ_MAX = 10_000
"""Most bundles whose result is remembered: one for each job."""
SHOWN_CHARS = 12
NOT_ALLOWED = "the job's code may not run here"


class CodePermission:
    """What this site's operator and its packages allow."""

    def __init__(
        self,
        approved: Mapping[Digest, float],
        version_of: Callable[[str], str | None],
        why_never: str = "",
        of_models: str = "approved",
        tags: Sequence[Tag] = (),
    ) -> None:
        """``approved``: Unix time of each approval. ``version_of`` returns the version of an installed package.

        ``why_never``: why no code can run here; empty: it can. ``of_models``: which models may be code: none, approved
        or signers. ``tags``: those of the wheels that this site's Python can load, the best first.
        """
        self.approved, self._why_never = dict(approved), why_never
        self.of_models = of_models
        self._version_of, self._tags = version_of, tags
        self._faults: dict[Digest, str] = {}
        """Why each bundle that was read cannot run here; empty: it can."""
        self._needing_wheels: set[Digest] = set()

    def read(self, digest: Digest, data: bytes) -> None:
        """The blob is here: find out what it needs."""
        self._faults[digest], needs_wheels = self._read(data)
        if needs_wheels:
            self._needing_wheels.add(digest)
        if len(self._faults) > READ_MAX:
            oldest = next(iter(self._faults))
            del self._faults[oldest]
            self._needing_wheels.discard(oldest)

    def fault_of(self, data: bytes) -> str:
        """Why this code cannot run here, such as a missing package; empty if it can."""
        return self._read(data)[0]

    def _read(self, data: bytes) -> tuple[str, bool]:
        """Why the code cannot run here, and whether it needs the wheels that it brings."""
        try:
            bundle = parse_bundle(data)
        except Malformed as error:
            return f"the code cannot be read: {error}", False
        wheels, fault = wheels_needed(bundle.needs, bundle.wheels, self._version_of, self._tags)
        return fault, bool(wheels)

    def needs_wheels(self, digest: Digest) -> bool:
        """Whether this site lacks packages that the code brings."""
        return digest in self._needing_wheels

    def decide(self, digest: Digest, wall_s: float, *, is_approved: bool) -> Write:
        """Approve the code or revoke that; returns the row to store."""
        key = APPROVED_KEY + digest.hex()
        if is_approved:
            self.approved[digest] = wall_s
            return Put("meta", {"key": key, "value": wall_s})
        self.approved.pop(digest, None)
        return Delete("meta", (key,))

    def refusal(self, job: Job, allowed: str) -> str:
        """Why the job's code may not run here; empty if it may.

        ``allowed``: ``code`` of the data set: none, approved or signers.
        """
        if not job.code:
            return ""
        if self._why_never:
            return self._why_never
        digest = Digest(job.code)
        if allowed == "none":
            return (
                f"data set '{job.dataset}' is for shipped recipes only here; its operator can allow own code with "
                f'[datasets.{job.dataset}] code = "approved"'
            )
        if allowed != "signers" and digest not in self.approved:
            short = digest.hex()[:SHOWN_CHARS]
            return (
                f"the job's code is not approved here; its operator can read it with atoll code show {short} and allow "
                f"it with atoll code approve {short}"
            )
        return self._faults.get(digest, "the job's code has not arrived here yet")

    @property
    def why_no_models(self) -> str:
        """Why no model may be code here; empty if one may."""
        if self.of_models == "none" and not self._why_never:
            return (
                "this site serves no models that are code; its operator can allow approved ones with "
                '[serving.code] allowed = "approved"'
            )
        return self._why_never

    def refusal_of_model(self, version: ModelVersion) -> str:
        """Why the operator's settings or the kernel keep a model from being served here; empty if they do not."""
        if not version.kind.needs_approval:
            return ""
        if self.why_no_models:
            return self.why_no_models
        if version.kind.needs_torch and self._version_of("torch") is None:
            return "its code needs PyTorch, which comes with the packages for training; see docs/install.md"
        # Only admins sign models, but a job's code may be a submitter's.
        is_trusted = self.of_models == "signers" and not version.kind.is_attached
        if not is_trusted and version.manifest not in self.approved:
            short = version.manifest.hex()[:SHOWN_CHARS]
            return (
                f"its code is not approved here; the operator can read it with atoll code show {short} and allow it "
                f"with atoll code approve {short}"
            )
        return ""

    def fault(self, digest: Digest) -> str | None:
        """As ``fault_of``, for code that is here; None if it was not read yet."""
        return self._faults.get(digest)


def not_run(effect: Train | Evaluate | Check | Initialise | Export) -> JobEvent:
    """The failure event for work that a job requested but that may not run here."""
    match effect:
        case Train(_, round_):
            return AttemptEnded(round_, NOT_ALLOWED, NOT_ALLOWED)
        case Evaluate(_, parameters):
            return Evaluated(parameters, ())
        case Check(model=model):
            return Checked(model, "failed", NOT_ALLOWED)
        case Initialise(token) | Export(token):
            return WorkFailed(token, NOT_ALLOWED)
