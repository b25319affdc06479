"""What a site tells before a model is published: where it would be served, and whether it runs."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.holdings import HoldingRow


class PresentDeployment(JsonObject):
    """``GET /1/publishing``: how a model is deployed now."""

    has_llama_server: bool = False
    """Whether the answering site has it."""
    deployment: str | None
    """The body in base64; None if nothing places the model."""
    golden: str
    """This and the next: of the version that it names."""
    residency: list[str]
    common_residency: Sequence[str] = ()
    """Only if the question has the labels ``label`` and ``within``: the jurisdictions that both allow."""


class DeploymentPlan(JsonObject):
    """What a deployment would change if it were signed."""

    model: str
    expected: list[str]
    """The living sites that it selects."""
    losing: list[str]
    """The sites that have the model now, and would not."""
    conflicts: Sequence[str] = ()
    """Sentences that say how a residency label is at fault."""
    lacking: Sequence[str] | None = None
    """Only for some kinds: the selected sites that are unfit for the kind. They are not among the expected ones."""
    older: Sequence[str] = ()
    """Only for a model of more than 16 GiB or 64 files: the expected sites whose release has these limits."""


class AffectedHolding(HoldingRow):
    """Work at a site that would lack its model."""

    site: str


class ChangePlans(JsonObject):
    """``POST /1/publishing/plan``."""

    plans: list[DeploymentPlan]
    holdings: Sequence[AffectedHolding] = ()
    warnings: Sequence[str] = ()


class RefusalReason(JsonObject):
    """``GET /1/publishing/reason``: why another site does not serve a version."""

    reason: str


class ModelTestLoadResult(JsonObject):
    """``POST /1/publishing/check``: how a model has run at the site, or only why it was not tried."""

    providers: Sequence[str] = ()
    service_us: int = 0
    may_fuse: bool = False
    """See ``ModelVersion``."""
    metadata: str = ""
    not_tried: str = ""


class ServedMetadata(JsonObject):
    """``GET /1/publishing/served``: that of a model's default version. It is empty if the model is not deployed."""

    metadata: str | None = None
    problem: str | None = None
    """Why no site tells it."""
