"""Decides which code of jobs and models may run at this site.

The operator sets this for each data set, and for all models together: no code, code approved by its digest, or all
signed code. Code is approved by the operator, or by enough of the reviewers that the site names. Code that the operator
has revoked does not run, whoever has signed it. In every case the site must have the code and the packages that the
code needs.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf, nextafter

from packaging.tags import Tag

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import parse_bundle
from agent.logic.bundles.locked_wheels import wheels_needed
from agent.logic.federation.state.events import (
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
from agent.wire.catalog_documents import Job, ModelVersion, Review
from agent.wire.model_kinds import ModelKind

APPROVED_KEY = "code_approved "
"""Start of the key of each ``meta`` row with an approval; the digest in hex follows. Value: Unix time."""
REFUSED_KEY = "code_refused "
"""As ``APPROVED_KEY``, for revoked code. Older releases ignore these rows; they count no reviews either."""
READ_MAX = 10_000
"""Most bundles whose result is remembered: one for each job."""
SHOWN_CHARS = 12
NOT_ARRIVED = "the job's code has not arrived here yet"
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
        *,
        refused: Iterable[Digest] = (),
        awaits_witnesses: bool = False,
        advice: Callable[[str], str] = lambda _: "",
    ) -> None:
        """``approved``: Unix time of each approval. ``version_of`` returns the version of an installed package.

        ``why_never``: why no code can run here; empty: it can. ``of_models``: which models may be code: none, approved
        or signers. ``tags``: those of the wheels that this site's Python can load, the best first. ``advice``: see
        ``SiteCapabilities.package_advice``.
        """
        self.approved, self._why_never = dict(approved), why_never
        self.refused = set(refused)
        self.awaits_witnesses = awaits_witnesses
        """Whether revocations may be missing. Only code that the operator has approved since the start runs then."""
        self._approved_anew: set[Digest] = set()
        self.reviewed: dict[Digest, dict[bytes, str]] = {}
        """Code that enough reviewers have signed, with their names by key."""
        self._reviews_needed = 0
        """0: this site has no reviewers."""
        self.of_models = of_models
        self._version_of, self._tags, self._advice = version_of, tags, advice
        self._faults: dict[Digest, str] = {}
        """Why each bundle that was read cannot run here; empty: it can."""
        self._needing_wheels: set[Digest] = set()
        self._without_code: set[Digest] = set()
        """Bundles that only name packages."""

    def read(self, digest: Digest, data: bytes) -> None:
        """The blob is here: find out what it needs."""
        self._faults[digest], needs_wheels = self._read(data)
        if needs_wheels:
            self._needing_wheels.add(digest)
        if not self._faults[digest] and not parse_bundle(data).has_code:
            self._without_code.add(digest)
        if len(self._faults) > READ_MAX:
            oldest = next(iter(self._faults))
            del self._faults[oldest]
            self._needing_wheels.discard(oldest)
            self._without_code.discard(oldest)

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
        return fault and self._with_advice(fault, bundle.needs), bool(wheels)

    def _with_advice(self, fault: str, needs: Iterable[str]) -> str:
        """Add how to install the first missing package that an extra brings; more might not fit into a reason."""
        names = (re.split(r"[^\w.-]", need)[0] for need in needs)
        advice = next(filter(None, (self._advice(name) for name in names if name and not self._version_of(name))), "")
        return f"{fault}; {advice}" if advice else fault

    def needs_wheels(self, digest: Digest) -> bool:
        """Whether this site lacks packages that the code brings."""
        return digest in self._needing_wheels

    def decide(self, digest: Digest, wall_s: float, *, is_approved: bool) -> tuple[Write, ...]:
        """Approve the code or revoke it; returns the rows to change."""
        if is_approved:
            self.approved[digest] = wall_s
            self.refused.discard(digest)
            if self.awaits_witnesses:
                self._approved_anew.add(digest)
        else:
            # After a restoration the later decision wins, and the clock may have gone back.
            wall_s = max(wall_s, nextafter(self.approved.pop(digest, 0.0), inf))
            self.refused.add(digest)
        gone, new = (REFUSED_KEY, APPROVED_KEY) if is_approved else (APPROVED_KEY, REFUSED_KEY)
        row: dict[str, str | float] = {"key": new + digest.hex(), "value": wall_s}
        return Delete("meta", (gone + digest.hex(),)), Put("meta", row)

    def count_reviews(
        self, signed: Mapping[Digest, Iterable[Review]], reviewers: Mapping[bytes, str], needed: int
    ) -> list[Digest]:
        """Let ``needed`` signatures of ``reviewers`` approve code; returns the digests that this affects."""
        before, self.reviewed = self.reviewed, {}
        self._reviews_needed = needed if reviewers else 0
        for digest, reviews in signed.items():
            names = {review.key: reviewers[review.key] for review in reviews if review.key in reviewers}
            if names and len(names) >= needed:
                self.reviewed[digest] = names
        return sorted(code for code in before | self.reviewed if before.get(code) != self.reviewed.get(code))

    def lacks_approval(self, digest: Digest, allowed: str) -> bool:
        """Whether a person's decision is what keeps code from running; ``allowed``: none, approved or signers."""
        is_approved = allowed == "signers" or digest in self.approved or digest in self.reviewed
        return allowed != "none" and (digest in self.refused or self._is_held_back(digest) or not is_approved)

    def _is_held_back(self, digest: Digest) -> bool:
        return self.awaits_witnesses and digest not in self._approved_anew

    def model_lacks_approval(self, version: ModelVersion) -> bool:
        """As ``lacks_approval``; False for a model that is no code."""
        allowed = self.of_models
        # The setting trusts the code of admins. A job's code may be a submitter's.
        if allowed == "signers" and (version.kind.is_attached or version.is_publishers_code):
            allowed = "approved"
        if self._runs_only_installed(version):
            allowed = "signers"
        return version.kind.needs_approval and self.lacks_approval(version.manifest, allowed)

    def is_approved(self, version: ModelVersion) -> bool:
        """Whether a person has allowed all that the model runs, whatever the settings ask for."""
        allowed = "signers" if self._runs_only_installed(version) else "approved"
        return not self.lacks_approval(version.manifest, allowed)

    def _runs_only_installed(self, version: ModelVersion) -> bool:
        """Whether a library of this site runs it. That is assumed until its bundle is read, which precedes its load."""
        digest = version.manifest
        if not version.kind.runs_library or self.needs_wheels(digest):
            return False
        return digest in self._without_code or self._faults.get(digest) != ""

    def _how_to_approve(self, digest: Digest, operator: str) -> str:
        short = digest.hex()[:SHOWN_CHARS]
        if digest in self.refused:
            return f"{operator} has revoked it, and can allow it with atoll code approve {short}"
        if self._is_held_back(digest):
            return "this site was restored, and waits for its witnesses to say what was revoked; see atoll doctor there"
        if self._reviews_needed:
            return (
                f"{self._reviews_needed} of this site's reviewers must read it with atoll code show "
                f"{short} and sign it "
                f"with atoll code approve {short} --fleet"
            )
        return f"{operator} can read it with atoll code show {short} and allow it with atoll code approve {short}"

    def refusal(self, job: Job, allowed: str) -> str:
        """Why the job's code may not run here; empty if it may.

        ``allowed``: ``code`` of the data set: none, approved or signers.
        """
        if not job.code:
            return ""
        if self._why_never:
            return self._why_never
        digest = Digest(job.code)
        if allowed == "none" and job.shared_name:
            return (
                "shared datasets are for shipped recipes only here; the operator can allow own code with "
                '[training.shared] code = "approved"'
            )
        if allowed == "none":
            return (
                f"dataset '{job.dataset}' is for shipped recipes only here; its operator can allow own code with "
                f'[datasets.{job.dataset}] code = "approved"'
            )
        if self.lacks_approval(digest, allowed):
            how = self._how_to_approve(digest, "its operator")
            return f"the job's code is not approved here; {how}"
        return self._faults.get(digest, NOT_ARRIVED)

    def why_no_models(self, kind: ModelKind) -> str:
        """Why no model of a kind that needs approval may run here; empty if one may."""
        if self._why_never or self.of_models != "none":
            return self._why_never
        if kind.runs_library:
            return (
                'it needs its Python library, which counts as code, and this site has [serving.code] allowed = "none";'
                ' set "approved", or try a push with --runtime onnx'
            )
        return (
            "this site serves no models that are code; its operator can allow approved ones with "
            '[serving.code] allowed = "approved"'
        )

    def refusal_of_model(self, version: ModelVersion) -> str:
        """Why the operator's settings or the kernel keep a model from being served here; empty if they do not."""
        if not version.kind.needs_approval:
            return ""
        if why := self.why_no_models(version.kind):
            return why
        if version.kind.needs_torch and self._version_of("torch") is None:
            return self._with_advice("its code needs PyTorch", ["torch"])
        if self.model_lacks_approval(version):
            how = self._how_to_approve(version.manifest, "the operator")
            if version.kind.runs_library and version.manifest in self._without_code:
                return f"the packages of its library are not approved here; {how}"
            return f"its code is not approved here; {how}"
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
