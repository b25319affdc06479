"""TensorBoard and MLflow read what ``atoll job result`` gives them."""

import re
import sys
from pathlib import Path

import pytest

from agent.cli.jobs.experiment_tracking import log_to_mlflow, steps_of
from agent.cli.jobs.tensorboard_events import event_file
from agent.drivers.system.extras import install_advice
from agent.foundation.errors import UsageError
from agent.wire.answers.jobs import JobDetails
from tests.unit.workers.recipes_bench import JOB

ROUNDS = range(1, 301)
ANSWER = JobDetails.read(
    {
        "id": "cancer-0000000a",
        "state": "finished",
        "mean_over_sites": ["größe (%)"],
        "best": {"round": 7},
        "rounds_done": [
            *(
                {"round": n, "committed_at": 1.7e9 + n, "metrics": {"loss": 1 / n, "größe (%)": 2.0 * n}}
                for n in ROUNDS
            ),
            {"round": 301, "committed_at": None, "metrics": {}},
        ],
    }
)


def test_tensorboard_reads_each_round(tmp_path: Path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # noqa: PLC0415

    steps = [*steps_of(ANSWER), (302, 1.8e9, {"loss": 1e200})]
    (tmp_path / "events.out.tfevents.0.atoll").write_bytes(b"".join(event_file(steps)))
    read = EventAccumulator(str(tmp_path)).Reload()
    assert read.Tags()["scalars"] == ["loss", "größe (%)_mean_over_sites"]
    assert [(scalar.step, scalar.wall_time, scalar.value) for scalar in read.Scalars("loss")] == [
        (n, 1.7e9 + n, pytest.approx(1 / n)) for n in ROUNDS
    ]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_mlflow_reads_each_round_and_gets_a_job_once(tmp_path: Path):
    for _ in range(2):
        uri = log_to_mlflow(str(tmp_path / "mlflow.db"), ANSWER, JOB)
    client = sys.modules["mlflow"].MlflowClient(uri)
    (run,) = client.search_runs([client.get_experiment_by_name("cancer").experiment_id])
    assert (run.info.run_name, run.info.status) == (ANSWER["id"], "FINISHED")
    assert (run.data.params["dataset"], run.data.tags["atoll.best_round"]) == (JOB.dataset, "7")
    assert run.data.metrics["größe ____mean_over_sites"] == 600
    history = client.get_metric_history(run.info.run_id, "loss")
    assert sorted((metric.step, metric.value) for metric in history) == [(n, 1 / n) for n in ROUNDS]
    (tmp_path / "other.db").write_text("no database" * 100)
    with pytest.raises(UsageError, match="MLflow has not taken the run"):
        log_to_mlflow(str(tmp_path / "other.db"), ANSWER, JOB)


def test_without_mlflow_the_package_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "mlflow", None)
    with pytest.raises(UsageError, match=re.escape(install_advice("mlflow"))):
        log_to_mlflow(str(tmp_path / "mlflow.db"), ANSWER, JOB)
