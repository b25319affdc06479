"""Hands a job's metrics to TensorBoard and to MLflow, as one run beside those of other jobs."""

import logging
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from agent.cli.jobs.metrics_formatting import means_in, metrics_of
from agent.cli.jobs.training_formatting import named_figures
from agent.drivers.system.extras import install_advice
from agent.foundation.errors import UsageError
from agent.wire.answers.jobs import JobDetails
from agent.wire.catalog_documents import Job

JOB_TAG = "atoll.job"
GROUP = "training/"
BATCH = 500
"""Metrics in one call; MLflow takes up to 1,000."""
SETTINGS = (
    "dataset",
    "recipe",
    "rounds",
    "epochs",
    "batch",
    "learning_rate",
    "sites_min",
    "sites_per_round",
    "staleness_max",
    "outer",
    "correction",
    "proximal",
    "precision",
    "best",
    "patience",
    "evaluate_only",
    "start_job",
)
_STATUS = {"finished": "FINISHED", "cancelled": "KILLED"}

Step = tuple[int, float, dict[str, float]]
"""A round, its Unix time, and its metrics."""


def steps_of(answer: JobDetails) -> Iterator[Step]:
    """Return the metrics of each round that has any; a metric that is a mean over sites gets a name that says so.

    The figures of the training are in the ``GROUP``.
    """
    means = means_in(answer)
    for row in answer.rounds_done:
        found = {f"{name}_mean_over_sites" if name in means else name: value for name, value in metrics_of(row).items()}
        found = {GROUP + name: value for name, value in named_figures(row.training).items()} | found
        if found:
            yield row.round, row.committed_at or 0.0, found


def log_to_mlflow(place: str, answer: JobDetails, job: Job | None, *, is_over: bool = True) -> str:
    """Add the job as a run of the experiment with the job's name, unless it is there; return the store's URI.

    Args:
        place: a SQLite file, or a tracking URI.
        answer: the job as ``atoll job show --json`` prints it.
        job: its document, for the run's parameters.
        is_over: otherwise the run stays open, and the next call replaces it.

    Raises:
        UsageError: MLflow is not installed, or refuses.
    """
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")
    uri = place if re.match(r"[a-z][\w+.-]*://", place) else f"sqlite:///{Path(place).absolute()}"
    try:
        import mlflow  # noqa: PLC0415 - optional, and slow to import

        for name in ("mlflow", "alembic"):
            logging.getLogger(name).setLevel(logging.WARNING)
        _log_run(mlflow, uri, answer, job, is_over=is_over)
    except ImportError as error:
        raise UsageError("MLflow is not installed", why=str(error), mend=install_advice("mlflow")) from None
    except Exception as error:  # noqa: BLE001 - each of MLflow's stores has errors of its own
        text = str(error).replace(uri, "the store").partition("\n")[0]  # a URI may have a password
        raise UsageError(
            "MLflow has not taken the run",
            why=text[:300],
            mend="name a SQLite file such as mlflow.db, or the URI of a tracking server",
        ) from None
    return re.sub(r"://[^/@]*@", "://", uri)


def _log_run(mlflow: Any, uri: str, answer: JobDetails, job: Job | None, *, is_over: bool) -> None:
    client, steps = mlflow.MlflowClient(uri), [*steps_of(answer)]
    name = re.sub(r"-[0-9a-f]{8}.*", "", answer.id)
    known = client.get_experiment_by_name(name)
    experiment = known.experiment_id if known else client.create_experiment(name)
    for earlier in client.search_runs([experiment], f"tags.`{JOB_TAG}` = '{answer.id}'"):
        if earlier.info.status != "RUNNING":
            return
        client.delete_run(earlier.info.run_id)  # a command was interrupted, or the job was not over
    times_ms: Sequence[int | None] = [round(unix_s * 1000) for _, unix_s, _ in steps] or [None]
    tags = {
        JOB_TAG: answer.id,
        "atoll.code": answer.code,
        "atoll.published": answer.published,
        "atoll.best_round": answer.best.round if answer.best else None,
    }
    run = client.create_run(
        experiment, times_ms[0], {key: str(tag) for key, tag in tags.items() if tag}, answer.id
    ).info.run_id
    if job is not None:
        settings = [mlflow.entities.Param(key, str(getattr(job, key))) for key in SETTINGS]
        client.log_batch(run, params=settings)
    metrics = [
        mlflow.entities.Metric(_metric_name(key), value, round(unix_s * 1000), step)
        for step, unix_s, values in steps
        for key, value in values.items()
    ]
    for at in range(0, len(metrics), BATCH):
        client.log_batch(run, metrics[at : at + BATCH])
    if is_over:
        client.set_terminated(run, _STATUS.get(answer.state, "FAILED"), times_ms[-1])


def _metric_name(name: str) -> str:
    """Make a name that MLflow accepts: it allows few characters, and nothing that looks like a path to elsewhere."""
    group = GROUP if name.startswith(GROUP) else ""
    return group + re.sub(r"[^\w -]", "_", name.removeprefix(group))
