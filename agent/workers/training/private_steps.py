"""What a trainer does only for a job with ``epsilon``."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.training.missing_protection import ProtectionMissing, needs_privacy
from agent.logic.training.trainer_messages import RowDryRunReply, ShardRequest, TrainRequest
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.mesh_calls import MetricCounts
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.row_tables import Sample


class PrivateSteps:
    """A feature declares a subclass under ``parts``; without one, every step is refused."""

    def require(self, job: Job) -> None:
        """Raise ``ProtectionMissing`` if the job needs a protection that this program lacks."""
        if needs_privacy(job):
            raise ProtectionMissing

    def write_shard(self, _table: ColumnTable, _shards: int, _request: ShardRequest, _path: Path, /) -> int:
        """Write the rows of one shard; return their number."""
        raise ProtectionMissing

    def read_shard(self, _path: Path, /) -> tuple[ColumnTable, ColumnTable]:
        """Return the rows of a shard to train on, and none that are held out."""
        raise ProtectionMissing

    def make_up_table(self, _table: ColumnTable, _bundle: CodeBundle, /) -> ColumnTable:
        """Return a table with these columns, and with none of these cells."""
        raise ProtectionMissing

    def check_model(self, _model: nn.Module, _share: Sequence[str], _privacy: Privacy, /) -> None:
        """Raise ``AttemptFailed`` if the model cannot have this privacy."""
        raise ProtectionMissing

    def load_rows(
        self, _load: Callable[[ColumnTable], Any], _tables: Sequence[ColumnTable], _bundle: CodeBundle, /
    ) -> None:
        """Make the samples for DP-SGD, where ``load`` never gets more than one row."""
        raise ProtectionMissing

    def train(
        self,
        _job: Job,
        _model: nn.Module,
        _request: TrainRequest,
        _advanced: Callable[[float], None],
        _own: Callable[[object], None] | None,
        /,
    ) -> None:
        """Train on those samples with DP-SGD. The last function runs the code's own loop, if it has one."""
        raise ProtectionMissing

    def count_rows(self, _model: nn.Module, _code: JobCode, /) -> MetricCounts | None:
        """Evaluate the held-out samples one by one."""
        raise ProtectionMissing

    def count_predicted_rows(
        self,
        _model: nn.Module,
        _code: JobCode,
        _bundle: CodeBundle,
        _held_out: ColumnTable,
        _make_sample: Callable[[], Sample],
        /,
    ) -> MetricCounts | None:
        """The same with the code's ``predict``, which first gets the made-up rows of ``make_sample``."""
        raise ProtectionMissing

    def try_rows(
        self, _job: Job, _code: JobCode, _model: nn.Module, _table: ColumnTable, _checkpoint: Path, _rows_max: int, /
    ) -> RowDryRunReply:
        """Count the rows on which the code fails."""
        raise ProtectionMissing
