"""The privacy ledgers, through which every update and evaluation passes before it may leave the site."""

from collections.abc import Awaitable, Callable, Mapping
from random import Random

from agent.config.sections.datasets import DatasetSection
from agent.drivers.database.store import Store
from agent.drivers.training.processes import TrainingResult
from agent.foundation.ids import JobId
from agent.logic.site.jobs import SiteJobs
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE, ProtectionMissing, needs_privacy
from agent.logic.training.trainer_messages import EvaluateReply, Plan
from agent.wire.catalog_documents import Job

Pay = Callable[[Plan], Awaitable[None]]


class Ledgers:
    """A feature declares a subclass under ``parts``.

    Without one, nothing can be paid for: work that needs a protection or a budget is refused, and stored ledgers are
    neither read nor changed.
    """

    def __init__(
        self,
        store: Store,
        jobs: SiteJobs,
        datasets: Mapping[str, DatasetSection],
        rng: Random,
        submitted_s: Callable[[JobId], float],
        *,
        has_joined_again: bool = False,
    ) -> None:
        """``datasets`` is kept up to date by its owner. ``rng`` draws noise, so it must be the system's.

        ``submitted_s``: the Unix time of a job's submission. ``has_joined_again``: the site replaces one of its name,
        whose ledgers it does not have.
        """
        self._store, self._jobs, self._datasets, self._rng = store, jobs, datasets, rng
        self._submitted_s, self.has_joined_again = submitted_s, has_joined_again

    async def load(self) -> None:
        """Read what is stored, before any work begins."""

    async def why_no_cycle(self, job: Job) -> str:
        """Why this site cannot pay for another cycle of a standing job; empty if it may."""
        return NO_PRIVACY_FEATURE if needs_privacy(job) else ""

    async def paid_update(self, job: Job, train: Callable[[Pay], Awaitable[TrainingResult]]) -> TrainingResult:
        """Run ``train``, which pays for its plan before it uses the data; return what may leave."""
        self._require_free(job)
        trained = await train(_refuse_payment)
        self._require_free(job)  # a budget may have been set meanwhile
        return trained

    async def paid_evaluation(self, job: Job, evaluate: Callable[[], Awaitable[EvaluateReply]]) -> EvaluateReply:
        """Run ``evaluate``; return what may leave."""
        self._require_free(job)
        found = await evaluate()
        self._require_free(job)
        return found

    def _require_free(self, job: Job) -> None:
        bound = self._datasets.get(job.dataset)
        if needs_privacy(job) or (bound is not None and bound.privacy.epsilon_total):
            raise ProtectionMissing


async def _refuse_payment(_plan: Plan) -> None:
    raise ProtectionMissing
