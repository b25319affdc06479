"""What ``atoll job try`` says about a job with ``epsilon``: how much noise it gets, and what that costs."""

from collections.abc import Iterator
from dataclasses import dataclass

from agent.cli.jobs.metrics_formatting import number
from agent.features.privacy.logic.budget.plan import plan_for
from agent.wire.catalog_documents import Job

WHOLE_SITES = (
    'unit = "site" costs much accuracy with fewer than 100 sites, '
    "and more if they do not share the noise in secure aggregation."
    ' To protect single rows, use "record" or "shard".'
)


@dataclass(frozen=True, slots=True)
class NoiseCost:
    """A job's last metrics, and those of a run with the same clipping but without noise."""

    job: Job
    rows: int
    """The number of rows at the smallest site."""
    with_noise: dict[str, float]
    without_noise: dict[str, float]

    def as_json(self) -> dict[str, object]:
        """For ``--json``."""
        privacy, plan = self.job.privacy, plan_for(self.job, self.rows)
        return {
            "epsilon": privacy.epsilon,
            "delta": privacy.delta,
            "unit": privacy.unit,
            "noise_multiplier": plan.noise,
            "steps": plan.steps,
            "without_noise": self.without_noise,
        }

    def lines(self) -> Iterator[str]:
        """For people."""
        privacy, plan = self.job.privacy, plan_for(self.job, self.rows)
        when = f"in each of {plan.steps} steps a round" if privacy.is_dp_sgd else "once a round"
        yield (
            f"epsilon {privacy.epsilon:g} for rounds = {self.job.rounds} takes noise of "
            f"{plan.deviation / privacy.clip:.3g} times clip, {when}"
        )
        yield f"{'':<12}{'with noise':>12}{'without':>12}"
        for name, value in self.without_noise.items():
            if name in self.with_noise:
                yield f"{name:<12}{number(self.with_noise[name]):>12}{number(value):>12}"
        if "accuracy" in self.with_noise and "accuracy" in self.without_noise:
            lost = 100 * (self.without_noise["accuracy"] - self.with_noise["accuracy"])
            yield (
                f"the noise costs {lost:.1f} points of accuracy here; more rows and more sites lower that"
                if round(lost, 1) > 0
                else "the noise costs no accuracy in this dry run; the next one draws other noise"
            )
