"""What a trainer calls of this feature."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from agent.features.privacy.workers.training import shard_files
from agent.features.privacy.workers.training.clipped_gradients import unchanged
from agent.features.privacy.workers.training.dp_sgd import PrivateData, train_privately
from agent.features.privacy.workers.training.model_check import check_model
from agent.features.privacy.workers.training.row_counts import count_predicted_rows, count_rows
from agent.features.privacy.workers.training.row_dry_run import RowDryRun
from agent.features.privacy.workers.training.row_samples import RowSamples
from agent.features.privacy.workers.training.synthetic_tables import made_up_tables
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.training.trainer_messages import RowDryRunReply, ShardRequest, TrainRequest
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.mesh_calls import MetricCounts
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.persons import count_units, rows_by_person
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.row_tables import Sample, table_of
from agent.workers.training.private_steps import PrivateSteps


class TrainerSteps(PrivateSteps):
    """DP-SGD, shards and trials of rows, for one trainer."""

    def __init__(self) -> None:
        """Begin without samples."""
        self._samples: Sequence[RowSamples] = ()
        """Those to train on, and those held out."""

    def require(self, job: Job) -> None:
        """No job is refused."""

    def write_shard(self, table: ColumnTable, shards: int, request: ShardRequest, path: Path) -> int:
        """See ``PrivateSteps``."""
        rows = shard_files.rows_of_shard(count_units(table), shards, request.number, request.key)
        if table.is_by_person:
            persons = rows_by_person(table)
            rows = sorted(row for drawn in rows for row in persons[drawn])
        rows = table.usable(rows)
        shard_files.write_shard(table.take(rows), path)
        return len(rows)

    def read_shard(self, path: Path) -> tuple[ColumnTable, ColumnTable]:
        """See ``PrivateSteps``."""
        return shard_files.read_shard(path)

    def make_up_table(self, table: ColumnTable, bundle: CodeBundle) -> ColumnTable:
        """See ``PrivateSteps``."""
        return made_up_tables(table, bundle)[0]

    def check_model(self, model: nn.Module, share: Sequence[str], privacy: Privacy) -> None:
        """See ``PrivateSteps``."""
        check_model(model, share, privacy)

    def load_rows(self, load: Callable[[ColumnTable], Any], tables: Sequence[ColumnTable], bundle: CodeBundle) -> None:
        """See ``PrivateSteps``."""
        self._samples = [RowSamples(load, rows, made_up_tables(rows, bundle)) for rows in tables]

    def train(
        self,
        job: Job,
        model: nn.Module,
        request: TrainRequest,
        advanced: Callable[[float], None],
        own: Callable[[object], None] | None,
    ) -> None:
        """See ``PrivateSteps``."""
        plan = request.plan
        assert plan is not None, "a job with epsilon has one"
        plan = replace(plan, deviation=0.0) if request.is_noiseless else plan
        data = PrivateData(model, self._samples[0], job, plan, advanced, is_strict=request.is_trial)
        if own is None:
            train_privately(model, data, job.learning_rate)
        else:
            own(data)

    def count_rows(self, model: nn.Module, code: JobCode) -> MetricCounts | None:
        """See ``PrivateSteps``."""
        return count_rows(model, self._samples[1], code.function("evaluate"), code.function("example"))

    def count_predicted_rows(
        self,
        model: nn.Module,
        code: JobCode,
        bundle: CodeBundle,
        held_out: ColumnTable,
        make_sample: Callable[[], Sample],
    ) -> MetricCounts | None:
        """See ``PrivateSteps``."""
        predictor, made_up = None, ColumnTable({}, 0)
        with unchanged(model), suppress(Exception):
            sample = make_sample()
            made_up = table_of(sample.columns, sample.rows)
            predictor = Predictor(code.predict, bundle, model, made_up)
        if predictor is None:
            return None
        return count_predicted_rows(model, predictor, held_out, made_up)

    def try_rows(
        self, job: Job, code: JobCode, model: nn.Module, table: ColumnTable, checkpoint: Path, rows_max: int
    ) -> RowDryRunReply:
        """See ``PrivateSteps``."""
        return RowDryRun(job, code, model, table, checkpoint).run(rows_max)
