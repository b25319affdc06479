"""Wires the data sets that collect."""

from collections.abc import Iterator

from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding, for_each
from agent.daemon.learning.admin_samples import LABEL_VIEW, AdminSamples
from agent.daemon.learning.overview import QUESTION, VIEW, LearningOverview
from agent.daemon.learning.supervisor import LearningSupervisor
from agent.drivers.system.clock import monotonic_s


def wire_learning(core: Core) -> Feature:
    """Start nothing at a site where no data set collects."""
    worker = LearningSupervisor(core)
    core.lifecycle.close_later(worker.close)
    overview = LearningOverview(core, worker)

    return Feature(
        routes=[*AdminSamples(core, worker).routes(), *overview.routes()],
        views=[VIEW, LABEL_VIEW],
        member_questions={QUESTION: overview.answer},
        metrics=[overview.metrics],
        checks=[lambda: _checks(worker), overview.checks],
        processes=lambda: [] if worker.process is None else [worker.process.status()],
        tasks=[worker.run],
        reconfigure=[worker.follow],
    )


def _checks(worker: LearningSupervisor) -> Iterator[Finding]:
    if worker.process is not None and (why := worker.process.unsteady(monotonic_s())):
        yield Finding("learning-worker", "problem", f"the learning worker is {why}", "see atoll logs")
    yield from for_each("samples", "advice", worker.status["problems"], "see docs/train/learning.md")
    for name in worker.abandoned:
        evidence = f"data set {name} no longer collects, but its samples are still here and do not expire"
        yield from for_each("old-samples", "advice", [evidence], f"atoll dataset forget {name} --all")
