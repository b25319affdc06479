"""The trainer: answers the requests for one job, one by one, in a process that stays warm between rounds.

It reads the data, and then runs the job's code (``agent.workers.training.job_code``) or recipe.
``agent.workers.training.trainer_process`` sets the process up.

A job's own code may do anything in this process. So the control process checks and limits it
(``agent.drivers.training.trainer_client``).
"""

import gc
import json
import mmap
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.parameter import is_lazy

from agent.drivers.datasets.data_format_detection import PATH
from agent.drivers.system.feature_registry import load_part
from agent.drivers.system.training_extensions import load_recipes
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, RUN, CodeBundle, parse_bundle
from agent.logic.training.built_in_metrics import all_metrics
from agent.logic.training.code_report_filter import (
    BASE_DIFFERS,
    BUILT_WITHOUT_DATA,
    DIVERGED,
    EXPORTED_WITHOUT_DATA,
    NEEDS_DATA,
    NO_EXAMPLE_HERE,
    NO_SHAPE,
    NOT_RUN,
    ROWS_TOGETHER,
)
from agent.logic.training.onnx_size import warn_of_onnx_size
from agent.logic.training.recipe_permission import describe_missing_recipe
from agent.logic.training.safetensors_header import parse_tensor_file
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    CheckReply,
    CheckRequest,
    DataOutline,
    DropRequest,
    EvaluateReply,
    EvaluateRequest,
    ExportRequest,
    InitialiseRequest,
    InputOrderReply,
    InputOrderRequest,
    InputsReply,
    InputsRequest,
    LoadCheckReply,
    LoadCheckRequest,
    LoadReply,
    LoadRequest,
    LocalData,
    MergeRequest,
    Paused,
    PrepareReply,
    PrepareRequest,
    Rank,
    RowCheckRequest,
    RowDryRunReply,
    RowDryRunRequest,
    ServeRequest,
    ShardRequest,
    TrainProgress,
    TrainReply,
    TrainRequest,
    UseRequest,
    Written,
)
from agent.wire.catalog_documents import Job
from agent.wire.data_minimum import NO_MINIMUM
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo
from agent.wire.internal.collected_data import TaughtAlarm
from agent.wire.mesh_calls import MetricCounts
from agent.wire.training_work import AMOUNT_MAX, Work
from agent.workers.aggregation.parameter_files import Parameters, mapped, read, write
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.data_use import DataUse, read_for_job
from agent.workers.data.persons import count_units, require_minimum
from agent.workers.data.samples import count_samples, measure_samples
from agent.workers.sandbox.freed_memory_wiping import overwritten
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training import scaffold
from agent.workers.training.answers.answer_numbers import unpacked
from agent.workers.training.answers.predict_evaluation import evaluate_with_predict
from agent.workers.training.answers.verdict import Judge, names_to_check
from agent.workers.training.attempt_stopwatch import AttemptStopwatch
from agent.workers.training.bad_rows import require_good_rows
from agent.workers.training.base_model import BaseModel
from agent.workers.training.default_loop import check_complete, device_of, evaluate
from agent.workers.training.early_attempt import Dropped, EarlyAttempt
from agent.workers.training.early_changes import EarlyChanges, outside_training
from agent.workers.training.export import call, export_checked
from agent.workers.training.export_check import ExportCheck
from agent.workers.training.exporter import Exporter
from agent.workers.training.hugging_face.base_files import write_vocabularies
from agent.workers.training.hugging_face.fine_tuned import FineTuned, explained, published_kind, transformers_model
from agent.workers.training.hugging_face.publishing import check_publishable, check_published
from agent.workers.training.job_code import JobCode, takes_table
from agent.workers.training.kept_model import KeptModel
from agent.workers.training.load_check import check_load, check_load_of_batches, check_load_of_site
from agent.workers.training.local_rounds import Attempt, LocalRounds, Outcome
from agent.workers.training.metrics_validation import compared, differing, results
from agent.workers.training.missing_values import check_used_samples, try_missing_values
from agent.workers.training.model_size import measure_gpus, size_of_model
from agent.workers.training.moved_classes import move_classes
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Sample, column_of, kept_rows, made_up_sample, real_sample
from agent.workers.training.naming.synthetic_data import check_same, image_size, made_up_inputs, made_up_table, specs_of
from agent.workers.training.parallel_model import fits_whole, is_placed
from agent.workers.training.private_steps import PrivateSteps
from agent.workers.training.recipes import shipped as recipes
from agent.workers.training.recipes.optional import RecipeTrainer, RecipeTraining
from agent.workers.training.round_update import PERSONAL, RoundUpdate
from agent.workers.training.run import Run, SingleProcessRun
from agent.workers.training.seeding import seed_everything, seed_secretly
from agent.workers.training.shared_samples import SharedData
from agent.workers.training.site_arguments import asks_for
from agent.workers.training.start_parameters import start_from
from agent.workers.training.state_dicts import (
    fill,
    first_state,
    freeze_statistics,
    holds,
    list_personal,
    parameters_of,
    set_parameters,
    write_state,
)
from agent.workers.training.taught_alarms import read_alarms, with_alarms
from agent.workers.training.tensors_kept_between_rounds import KeptTensors

ROUNDS_MAX = 10_000
"""As ``Job.rounds``."""
SINGLE_PROCESS = Rank()
PROGRESS_EVERY_S = 1.0
"""Interval of progress reports, seconds; far below any time-out."""
CHECKED_ROWS = 64
"""Held-out rows on which an export is compared with PyTorch if ``evaluate`` does not call the model itself."""
CODE_PREFIX = "code-"
"""Start of the name of the source files' folder; the process id follows, since an export is a second process."""
ADOPTED = "train has trained an earlier round's model, so this site keeps that one from now on"
OPTIONAL_RECIPES: dict[str, RecipeTraining] = load_recipes(lambda recipe: recipe.trainer)
"""Those of features. The fork server imports them once for all trainers."""
PRIVATE_STEPS = load_part(PrivateSteps)


class Trainer:
    """Handles the requests for one job."""

    def __init__(
        self,
        folder: Path,
        on_progress: Callable[[TrainProgress], object] = lambda _: None,
        seal: Callable[[Sequence[Path]], object] = lambda _: None,
        threads: int = 1,
        rank: Rank = SINGLE_PROCESS,
        exchange: Callable[[Paused], tuple[object, list[int]]] = lambda _: (DropRequest(), []),
    ) -> None:
        """``folder``: the job's.

        ``on_progress`` is called with the progress of training. ``seal`` is called between reading the data and running
        a job's own code, with the linked images that must stay readable. ``threads``: of PyTorch. ``rank``: of several
        processes that train together, the first writes the results. ``exchange`` sends a reply while the work goes on,
        and returns the next request.
        """
        self._folder, self._on_progress, self._seal, self._threads = (folder, on_progress, seal, threads)
        self._rank, self._is_first = rank, rank.number == 0
        self._source = source_folder(folder, rank)
        self._exchange = exchange
        self._reported_at = 0.0
        self._last_train_s = 0.0
        self._job: Job | None = None
        self._bundle: CodeBundle | None = None
        self._code: JobCode | None = None
        self._rounds: LocalRounds | None = None
        """Comes with ``_code``."""
        self._recipe_trainer: RecipeTrainer | None = None
        """Answers the requests instead, if a feature brings the job's recipe."""
        self._base: BaseModel | None = None
        """The fixed part of the model."""
        self._unused: Sequence[str] = ()
        """Tensors of the base that the model lacks."""
        self._share: tuple[str, ...] = ()
        """Patterns of the parameters that travel; empty: all."""
        self._personal = KeptTensors(folder, PERSONAL)
        """Parameters that are trained here and do not travel."""
        self._built_on = torch.device("cpu")
        """Where the job's code has put its model, and so expects it."""
        self._secret = b""
        self._data: LocalData | None = None
        self._tables: tuple[ColumnTable, ColumnTable] | None = None
        """Samples to train on, and those held out."""
        self._shared: SharedData | None = None
        """With a shared dataset, the samples to train on come from here, and ``_tables`` only stands in for them."""
        self._kept: ColumnTable | None = None
        """A few rows as they were before ``load``, for the names of the exported model."""
        self._held_out: ColumnTable | None = None
        """The held-out rows as they were before ``load``, for ``predict``."""
        self._alarms: Sequence[TaughtAlarm] = ()
        """Of the served version, which the job is to keep."""
        self._outline: DataOutline | None = None
        """The outline of the site's data, in a process that must not have the data."""
        self._use = DataUse()
        self._loaded: tuple[Any, Any] = (None, None)
        """What the job's code has made of the tables."""
        self._samples_of_files = 0
        """The samples that ``load`` has made of a table of paths; 0 for any other table, or if that is not known."""
        self._private = PRIVATE_STEPS()
        """With DP-SGD it has the samples, instead of ``_loaded``."""

    def answer(self, message: object, descriptors: list[int]) -> object:
        """Return the reply to ``message``.

        Raises:
            AtollError: the request failed; the text is for the operator.
        """
        try:
            return self._answer(message, descriptors)
        except BaseException as error:
            if self._rounds is not None and isinstance(message, TrainRequest):
                self._rounds.forget()  # the optimizer's state may have diverged, or be half of a step ahead
            if self._outline is not None:
                print("this step has had made-up rows instead of the site's; see docs/compliance/privacy.md")  # noqa: T201 - into the job's log
            if self._code is not None and self._prepared_job().code:
                with self._code.reported():  # also methods of the model run anywhere
                    raise
            if is_out_of_memory(error):  # PyTorch has no specific exception for it
                raise MemoryError(str(error)) from None
            raise
        finally:
            torch.cuda.empty_cache()  # the models that this site serves may need it

    def _answer(self, message: object, descriptors: list[int]) -> object:  # noqa: C901, PLR0912, PLR0911 - one case a request
        if self._recipe_trainer is not None and not isinstance(message, PrepareRequest | UseRequest):
            return self._recipe_trainer.answer(message, descriptors)
        if isinstance(message, CheckRequest):  # TF32 has three digits, so a correct file would seem to differ
            torch.backends.cudnn.allow_tf32 = torch.backends.cuda.matmul.allow_tf32 = False
            if self._rounds is not None:
                self._rounds.forget()  # the rounds are over, and the check's model needs the memory
        match message, descriptors:
            case PrepareRequest(), [*files]:
                return self._prepare(message, files)
            case LoadRequest(), []:
                return self._load()
            case UseRequest(has_gpu), []:
                return self._use.reply(has_gpu=has_gpu)
            case InputsRequest(), []:
                return self._inputs()
            case LoadCheckRequest() as check, []:
                return self._check_load(check)
            case RowCheckRequest(), []:
                return self._check_rows()
            case RowDryRunRequest(rows_max), []:
                return self._try_rows(rows_max)
            case InputOrderRequest() as request, [parameters, *earlier]:
                return self._probe_inputs(request, bytes(mapped(parameters)), earlier)
            case ShardRequest() as shard, []:
                return self._write_shard(shard)
            case InitialiseRequest(file, needs_example), [*start]:
                if needs_example and not self._loaded_code().function("example"):
                    raise AttemptFailed(NO_EXAMPLE_HERE, summary=NO_EXAMPLE_HERE)
                return self._initialise(file, start)
            case TrainRequest(is_early=True) as train, [call]:
                return self._train_early(train, call)
            case TrainRequest() as train, [base, *carried]:
                return self._train(train, base, carried)
            case EvaluateRequest(), [parameters]:
                return self._evaluate_result(read(parameters))
            case CheckRequest(), [parameters, exported]:
                return self._check(read(parameters), exported)
            case CheckRequest(), [parameters, exported, served]:
                return self._check_answers(read(parameters), exported, served)
            case ServeRequest(file), [exported]:
                return self._serve(exported, file)
            case ExportRequest() as export, [parameters]:
                return self._export(export, read(parameters))
            case _:
                raise AssertionError(f"{type(message).__name__} with {len(descriptors)} descriptors")

    def _prepare(self, prepare: PrepareRequest, files: list[int]) -> PrepareReply:
        self._job = self._code = self._rounds = self._base = self._recipe_trainer = None
        self._private.require(prepare.job)
        files, row_files = files[: (own := len(files) - prepare.row_files)], files[own:]
        if recipe := None if files else _find_optional_recipe(prepare.job):
            self._bundle = recipe.bundle_of(prepare.job)
        else:
            self._bundle = _bundle(files[0]) if files else recipes.bundle_of(prepare.job.recipe)
        privacy, bundle = prepare.job.privacy, self._bundle
        is_unfit = bundle.time_column or bundle.group_column != privacy.group_column
        if privacy.epsilon and privacy.unit != "site" and is_unfit:
            # The site that drafts a job sees only the bundle's digest.
            raise AttemptFailed(ROWS_TOGETHER, summary=ROWS_TOGETHER)
        if files[1:]:
            self._base = _base(files[1], is_folder=self._bundle.has_base_folder)
            if self._bundle.has_base_folder:
                write_vocabularies(self._source, self._base.files)
        if prepare.data is not None and prepare.data.is_shard:
            self._data, self._tables = prepare.data, self._private.read_shard(Path(prepare.data.path))
        elif prepare.data is not None and prepare.data != self._data:
            self._tables = self._read_tables(prepare.job, prepare.data, self._bundle, row_files)
            self._data, self._use = prepare.data, DataUse(self._tables)
            self._kept = kept_rows(self._tables[0]) if prepare.job.code else None
            if self._bundle.has_predict:
                self._held_out = self._tables[1].take(range(self._tables[1].count))
                self._held_out.reads = self._tables[1].reads
                self._held_out.persons = self._tables[1].persons
                self._held_out.is_by_person = self._tables[1].is_by_person
        self._make_up_rows(prepare.outline, self._bundle)
        self._job, self._share, self._secret = prepare.job, self._bundle.share, prepare.secret
        self._alarms = read_alarms(prepare.alarms)
        if recipe:
            tables = self._tables or ()
            self._require_minimum(recipe.count_rows(prepare.job, table) for table in tables)
            self._recipe_trainer = recipe.start(self._job, tables, self._place, self._report_progress, self._alarms)
        if self._tables is None:
            return PrepareReply(0, 0)
        trained, held_out = self._tables
        size = image_size(trained) if prepare.job.code else ()
        counts = count_units(trained), count_units(held_out)
        return PrepareReply(*counts, self._use.columns, self._use.rows, size, trained.new_rows)

    def _read_tables(
        self, job: Job, data: LocalData, bundle: CodeBundle, row_files: Sequence[int]
    ) -> tuple[ColumnTable, ColumnTable]:
        self._shared = SharedData(data, bundle, refuses_rounding=job.refuses_rounding) if data.is_shared else None
        if self._shared is not None:
            return self._shared.fixed_tables(job)
        with overwritten():  # the code must not find in memory what a query leaves out
            return read_for_job(
                data,
                bundle,
                is_recipe=not job.code,
                is_lenient=bool(job.privacy.epsilon),
                is_by_person=bool(job.privacy.group_column),
                advanced=self._report_progress,
                row_files=row_files,
            )

    def _require_minimum(self, kept: Iterable[int | None]) -> None:
        """Check how many rows of each table the job uses. With noise, the outcome itself would tell of the rows."""
        if self._data and self._data.minimum != NO_MINIMUM and not self._prepared_job().privacy.epsilon:
            for table, count in zip(self._tables or (), kept, strict=True):
                require_minimum(self._data.minimum, table, count)

    def _make_up_rows(self, outline: DataOutline | None, bundle: CodeBundle) -> None:
        self._outline = outline
        if outline is not None:
            table = made_up_table(outline, bundle)
            self._kept, self._use = kept_rows(table), DataUse([table])

    def _load(self) -> LoadReply:
        job = self._prepared_job()
        assert self._bundle is not None, "prepared together with the job"
        if job.code:
            self._seal(self._linked_images())
            # Otherwise threads add gradients in any order: for indices, and in some layers.
            # The public functions for this would load PyTorch's compiler, which takes a second.
            torch._C._set_deterministic_algorithms(True, warn_only=True)  # noqa: SLF001 - as above
            torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        torch.set_num_threads(self._threads)
        self._seed("import")
        code = JobCode(self._bundle, self._source)
        rounds = LocalRounds(
            job,
            code,
            folder=self._folder,
            rank=self._rank,
            cycle=self._data.cycle if self._data else 0,
            secret=self._secret + f" {job.seed} {self._data.part if self._data else 0}".encode(),
            private=self._private,
            advanced=self._report_progress,
        )
        if self._tables is not None and job.privacy.is_dp_sgd:
            self._load_rows(code, self._tables, self._bundle)
        elif self._tables is not None:
            table = self._with_alarms(self._tables[0].without_void_rows(), self._bundle)
            if (load := code.function("load")) is None:
                self._loaded = table, self._tables[1]
            else:
                self._seed("load")
                try:
                    with code.reported():
                        trained, is_evaluated = load(table), not job.privacy.is_enforced
                        self._loaded = trained, load(self._tables[1]) if is_evaluated else None
                except AttemptFailed:
                    _explain_classes(self._tables[0], [class_list.column for class_list in self._bundle.classes])
                    raise
                kept, held_out = map(count_samples, self._loaded)
                made_up = table.count - self._tables[0].count
                self._require_minimum([kept and max(0, kept - made_up), held_out])
                if [*table] == [PATH] and self._data and _is_folder_of_samples(self._data):
                    self._samples_of_files = measure_samples(trained)
        self._code, self._rounds = code, rounds
        model = self._initial_for_privacy() if job.privacy.epsilon else self._initial()[0]
        reply = self._describe_model(model)
        if job.code and job.publish and not (job.publish_as or reply.kind):
            self._try_input(model)
        self._try_missing_values(model)
        if self._unused:
            print(f"the model lacks these tensors of the base: {', '.join(self._unused)}")  # noqa: T201 - into the job's log
        if self._tables and job.code and code.builder and not takes_table(code.builder):
            # Free the columns: ``load`` has taken what the code needs.
            self._tables = (ColumnTable({}, self._tables[0].count), ColumnTable({}, self._tables[1].count))
        return reply

    def _try_missing_values(self, model: nn.Module) -> None:
        """The code's own ``train`` may mask them, which only its rounds show."""
        code = self._loaded_code()
        if self._shared and self._tables and not (self._prepared_job().evaluate_only or code.function("train")):
            try_missing_values(code, model, self._tables[0], self._shared.columns_with_gaps)

    def _with_alarms(self, table: ColumnTable, bundle: CodeBundle) -> ColumnTable:
        """Code that orders or groups its rows may combine neighbours, among which a made-up reading has no place."""
        return table if bundle.time_column or bundle.group_column else with_alarms(table, self._alarms, bundle)

    def _load_rows(self, code: JobCode, tables: Sequence[ColumnTable], bundle: CodeBundle) -> None:
        load = code.function("load")
        if load is None and self._has_predict and self._prepared_job().evaluate_only:
            return
        try:
            with code.reported():
                self._private.load_rows(load or (lambda table: table), tables, bundle)
        except AttemptFailed:
            _explain_classes(tables[0], [class_list.column for class_list in bundle.classes])
            raise

    def _initial_for_privacy(self) -> nn.Module:
        """Build the model, and fail now if it cannot have the job's privacy, or be published without data."""
        job, code = self._prepared_job(), self._loaded_code()
        if job.code and code.builder and takes_table(code.builder):
            raise AttemptFailed(BUILT_WITHOUT_DATA, summary=BUILT_WITHOUT_DATA)
        try:
            model = self._initial()[0]
        except AttemptFailed as error:
            if error.summary == NEEDS_DATA:
                raise AttemptFailed(BUILT_WITHOUT_DATA, summary=BUILT_WITHOUT_DATA) from None
            raise
        if not job.evaluate_only:
            self._private.check_model(model, self._share, job.privacy)
        if job.code and job.publish and not job.publish_as and not code.function("example"):
            raise AttemptFailed(EXPORTED_WITHOUT_DATA, summary=EXPORTED_WITHOUT_DATA)
        return model

    def _write_shard(self, request: ShardRequest) -> PrepareReply:
        if self._tables is None:
            raise UsageError("this trainer was given no data")
        shards = self._prepared_job().privacy.shards
        return PrepareReply(self._private.write_shard(self._tables[0], shards, request, self._place(request.file)), 0)

    def _describe_model(self, model: nn.Module) -> LoadReply:
        """Tell what kind of model it is; fail now if the job could not publish it in the end."""
        job, bundle = self._prepared_job(), self._bundle
        has_folder = bool(bundle and bundle.has_base_folder) and transformers_model(model) is not None
        kind = published_kind(model) if has_folder and not self._has_predict else ""
        adapter = None
        if job.publish and (job.publish_as or kind):
            tries_tokenizer = job.is_split or job.is_causal_lm
            adapter = check_publishable(
                self._fine_tuned(model), job.publish_as or kind, tries_tokenizer=tries_tokenizer
            )
        size = size_of_model(model, self._share, ties_once=job.ties_once)
        if job.publish and not (job.publish_as or kind) and (warning := warn_of_onnx_size(size)):
            print(f"warning: {warning}")  # noqa: T201 - into the job's log
        takes_run, has_own_train = self._local_rounds().takes_run, bool(self._loaded_code().function("train"))
        gpu_bytes = measure_gpus(size, self._rank.processes, takes_run=takes_run, has_own_train=has_own_train)
        return LoadReply(has_folder, kind, size, gpu_bytes, adapter)

    def _try_input(self, model: nn.Module) -> None:
        """Fail before the first round if the export will have no input that the model takes."""
        has_rows = self._kept is not None and not self._prepared_job().privacy.epsilon
        if self._has_predict and has_rows:
            self._exporter(model).describe_predict()
        elif not self._has_predict and (has_rows or self._loaded_code().function("example")):
            self._exporter(model).try_example()

    @property
    def _has_predict(self) -> bool:
        return self._bundle is not None and self._bundle.has_predict

    def _exporter(self, model: nn.Module, columns: Sequence[ColumnInfo] = ()) -> Exporter:
        """``columns``: those that the sites have reported; this site's rows count only if they have all of them."""
        assert self._bundle is not None, "prepared together with the job"
        own, bundle, kept, data = self._use.columns, self._bundle, self._kept, self._data
        outline = self._outline
        has_all = {column.name for column in columns[:COLUMNS_MAX]} <= {info.name for info in own}

        def sample(shape: Sequence[int]) -> Sample:
            if kept and has_all:
                is_folder = _is_folder_of_samples(data) if data else bool(outline and outline.is_folder)
                return real_sample(kept, bundle, is_folder=is_folder)
            return made_up_sample(columns, bundle, shape)

        loaded = self._loaded[::-1] if self._tables else ()
        return Exporter(
            model,
            self._loaded_code(),
            bundle,
            self._source,
            self._prepared_job().code,
            loaded,
            sample,
            {} if outline is None else made_up_inputs(outline),
            columns,
        )

    def _inputs(self) -> InputsReply:
        if not self._loaded_code().function("example"):
            with suppress(AttemptFailed):  # the export says so, if there is one
                return InputsReply(specs_of(self._exporter(self._initial()[0]).example()))
        return InputsReply()

    def _fine_tuned(self, model: nn.Module) -> FineTuned:
        assert self._bundle is not None, "prepared together with the job"
        job = self._prepared_job()
        fine_tuned = FineTuned(model, self._bundle, self._source, self._loaded_code().variables, job.publish_base)
        fine_tuned.result_label = job.result_label
        return fine_tuned

    def _check_load(self, request: LoadCheckRequest) -> LoadCheckReply:
        if self._bundle is None or self._tables is None:
            raise UsageError("this trainer was given no data")
        self._seal(self._linked_images())
        table = self._tables[0]
        if self._shared is not None and not self._prepared_job().evaluate_only:
            return check_load_of_batches(self._bundle, self._source, table)
        if request.needs_proof:
            return check_load_of_site(self._bundle, self._source, table)
        table = self._private.make_up_table(table, self._bundle) if request.is_made_up else table
        return check_load(self._bundle, self._source, table)

    def _check_rows(self) -> Written:
        code, model, tables = self._build_without_load()
        for table in tables:
            require_good_rows(code, model, table, self._prepared_job().batch)
        return Written()

    def _try_rows(self, rows_max: int) -> RowDryRunReply:
        code, model, tables = self._build_without_load()
        freeze_statistics(model, self._share)
        with code.reported():
            return self._private.try_rows(
                self._prepared_job(), code, model, tables[0], self._place("checkpoint"), rows_max
            )

    def _build_without_load(self) -> tuple[JobCode, nn.Module, Sequence[ColumnTable]]:
        if self._bundle is None or self._tables is None:
            raise UsageError("this trainer was given no data")
        self._seal(self._linked_images())
        torch.set_num_threads(self._threads)
        code = JobCode(self._bundle, self._source)
        model = code.model(self._tables[0])
        if self._base is not None:
            self._base.load(model, self._share)
        return code, model, self._tables

    def _probe_inputs(
        self, request: InputOrderRequest, start: bytes, earlier: Sequence[int]
    ) -> InputOrderReply | Written:
        from agent.workers.training.moved_inputs import InputProbe  # noqa: PLC0415 - only commands need it

        assert self._bundle is not None, "prepared together with the job"
        model, _ = self._initial()
        start_from(start, model, self._share, {len(column.names) for column in self._bundle.classes})
        bundle = replace(self._bundle, classes=request.classes)
        columns = [column_of(info, bundle, is_folder=False) for info in self._use.columns]
        code = Preprocessing(self._loaded_code().function, ())
        probe = InputProbe(model, code, columns, self._exporter(model).input_shape())
        if earlier:
            return probe.match(bytes(mapped(earlier[0])), start, self._place(request.file))
        probe.write_trace(self._place(request.file))
        return Written()

    def _linked_images(self) -> Sequence[Path]:
        images = self._tables[0].lazy_images if self._tables else None
        return images.outside if images else ()

    def _initial(self) -> tuple[nn.Module, str]:
        """Build the model with its initial parameters; return it with their label."""
        job, table = self._prepared_job(), self._tables and self._tables[0]
        if job.code:
            return self._build(table), f"{job.recipe}/{job.code.hex()}"
        label = recipes.label_of(job.recipe, table)
        return self._build(recipes.table_for(label, job.recipe, table)), label

    def _model(self, parameters: Parameters, before: int = ROUNDS_MAX + 1) -> nn.Module:
        """Build the model with these parameters, and those that stayed here in the last round ``before``."""
        job, table = self._prepared_job(), self._tables and self._tables[0]
        label = f"{job.recipe}/{job.code.hex()}"
        if not job.code:
            label = parameters.label
            table = recipes.table_for(label, job.recipe, table)
        model = self._build(table)
        if (personal := self._personal.newest(before)) is not None:
            fill(model, personal)
        set_parameters(model, parameters, label, self._share)  # last: a tied weight is in both
        return model

    def _current_model(self, parameters: Parameters, before: int = ROUNDS_MAX + 1) -> nn.Module:
        """As ``_model``; a job that keeps its model builds it only once, and gets the values copied into it."""
        job, rounds = self._prepared_job(), self._local_rounds()
        if rounds.kept is None and not rounds.keeps_model:
            if self._rank.processes > 1 and distributed.is_initialized():
                gc.collect()  # the last round's model was sharded, and so is in reference cycles
            return self._model(parameters, before)
        if rounds.kept is None:
            model = self._model(parameters, before=0)
            if rounds.keeps_model_without_run:
                model.to(self._device(self._loaded_code().function("train")))
            elif not self._leaves_placement_to_code:
                model.to(self._device(None))
            rounds.kept = KeptModel(model, parameters.label, self._share)
            if not job.evaluate_only:
                freeze_statistics(model.train(), self._share)
        rounds.kept.load(parameters, self._personal.newest(before))
        return rounds.kept.model

    @property
    def _leaves_placement_to_code(self) -> bool:
        """With several processes, a model may fit into the GPUs only once ``run.parallelize`` has sharded it."""
        return self._rank.processes > 1 and self._local_rounds().takes_run

    def _build(self, table: ColumnTable | None, *, is_other: bool = False) -> nn.Module:
        """``is_other``: as for ``made_up_table``."""
        seed_everything("initial", self._prepared_job().seed)
        code = self._loaded_code()
        if table is None and self._outline and self._bundle and code.builder and takes_table(code.builder):
            table = made_up_table(self._outline, self._bundle, is_other=is_other)
        model = code.model(table)
        self._built_on = device_of(model)
        if self._built_on.type == "cuda":  # the export and its checks compute on the CPU
            model.cpu()
        if any(map(is_lazy, (*model.parameters(), *model.buffers()))):
            self._materialize_lazy_layers(model)
        if self._base is not None:
            self._unused = self._base.load(model, self._share)
        return model

    def _materialize_lazy_layers(self, model: nn.Module) -> None:
        """Run a model with lazy layers once: the first input gives them their shape."""
        code = self._loaded_code()
        if not (self._tables or self._outline or code.function("example")):
            raise AttemptFailed(NEEDS_DATA, summary=NEEDS_DATA)
        inputs = self._exporter(model).example(NO_SHAPE)
        seed_everything("initial", self._prepared_job().seed)
        with code.reported(), torch.no_grad():
            call(model.eval(), inputs)  # BatchNorm does not count it
        model.train()

    def _initialise(self, file: str, start: Sequence[int]) -> Written:
        def started(model: nn.Module) -> nn.Module:
            if start:
                self._start_from(mapped(start[0]), model)
            return model

        model, label = self._initial()
        started(model)
        build = self._loaded_code().builder
        # The made-up cells would stay in the model, where its author expects real ones.
        if self._outline and build and takes_table(build):
            parameters = parameters_of(model, label, self._share)
            check_same(parameters, parameters_of(started(self._build(None, is_other=True)), label, self._share))
        with self._place(file).open("wb") if self._is_first else nullcontext() as out:
            write_state(first_state(model, self._share, self._prepared_job()), label, out)
        return Written()

    def _start_from(self, content: memoryview, model: nn.Module) -> None:
        will_train = not self._prepared_job().evaluate_only
        classes = self._bundle.classes if self._bundle and will_train else ()
        start_from(content, model, self._share, {len(column.names) for column in classes})
        moved = parse_tensor_file(content).former_numbers
        if not moved:
            return
        if not (self._tables or self._outline):  # a site with data takes over
            raise AttemptFailed(NEEDS_DATA, summary=NEEDS_DATA)
        move_classes(self._exporter(model), json.loads(moved), will_train=will_train)

    def _train(self, train: TrainRequest, base: int, carried: list[int]) -> TrainReply:
        job, rounds = self._prepared_job(), self._local_rounds()
        if self._tables is None:
            raise UsageError("this trainer was given no data")
        stopwatch, found = AttemptStopwatch(), EvaluateReply(())
        with stopwatch.measuring("parameters"):
            parameters = read(base)
            model = self._current_model(parameters, train.round)
        is_secret = job.privacy.is_enforced or (job.privacy.epsilon and train.is_trial)
        if (train.evaluates or job.evaluate_only) and not is_secret:
            with stopwatch.measuring("evaluating"):
                found = self._evaluate(model, train.round)
        if job.evaluate_only:  # an update with the round's own digest travels nowhere
            self._write(parameters, train.file)
            return TrainReply(found.metrics, 0.0, found.counts)
        update = RoundUpdate(job, train, parameters, self._share, self._folder, carried)
        if rounds.kept is None:
            model.to(self._device(self._loaded_code().function("train")))
            freeze_statistics(model.train(), self._share)
        began = time.monotonic()
        outcome = self._train_model(model, train, update.correction)
        earlier = None if job.privacy.epsilon else rounds.earlier.find_trained()
        if earlier is not None and update.is_unchanged(model):
            print(ADOPTED)  # noqa: T201 - into the job's log
            rounds.kept = KeptModel(earlier, parameters.label, self._share)
            model = self._current_model(parameters, train.round)
            outcome = self._train_model(model, train, update.correction)
        train_s = time.monotonic() - began
        if job.privacy.is_dp_sgd and self._loaded_code().function("train"):
            self._private.check_model(model, self._share, job.privacy)  # it may have unfrozen a layer that stays here
        work = self._write_update(train, update, model, outcome, train_s, stopwatch)
        return TrainReply(found.metrics, train_s, found.counts, outcome.spans, work)

    def _train_early(self, train: TrainRequest, call: int) -> TrainReply | Paused:
        """Go on with the last round's model. The reply is that to the request which has ended the pause."""
        job, rounds, stopwatch = self._prepared_job(), self._local_rounds(), AttemptStopwatch()
        if not rounds.check_can_begin_early() or rounds.kept is None:
            return Paused(can_go_on=False)
        model = rounds.kept.model
        with stopwatch.measuring("parameters"):
            changes = EarlyChanges(model, self._share)
        base: Parameters | None = None
        found = EvaluateReply(())

        def pause() -> None:
            nonlocal base, found
            request, descriptors = self._exchange(Paused(can_go_on=True))
            if not isinstance(request, MergeRequest):
                raise Dropped
            base = read(descriptors[0])
            os.close(descriptors[0])
            load = partial(self._current_model, base, train.round)
            with stopwatch.measuring("parameters"), changes.set_aside(load), outside_training(model):
                if request.evaluates:
                    with stopwatch.measuring("evaluating"):
                        found = self._evaluate(model, train.round)

        began, early = time.monotonic(), EarlyAttempt(job.overlap, self._last_train_s, self._rank, call, pause)
        try:
            outcome = self._train_model(model, train, None, early)
        except Dropped:
            return Paused(can_go_on=False)
        train_s = time.monotonic() - began - early.paused_s
        assert base is not None, "an early attempt ends only after its merge"
        update = RoundUpdate(job, train, base, self._share, self._folder, [])
        work = self._write_update(train, update, model, outcome, train_s, stopwatch)
        return TrainReply(found.metrics, train_s, found.counts, outcome.spans, work)

    def _write_update(
        self,
        train: TrainRequest,
        update: RoundUpdate,
        model: nn.Module,
        outcome: Outcome,
        train_s: float,
        stopwatch: AttemptStopwatch,
    ) -> Work | None:
        """Write the update of an attempt that has trained, and return its work."""
        job, self._last_train_s = self._prepared_job(), train_s
        try:
            with stopwatch.measuring("parameters"):
                update.write(model, outcome.steps, self._place(train.file) if self._is_first else None)
        except Malformed as error:
            self._place(train.file).unlink(missing_ok=True)
            if self._shared is not None:
                check_used_samples(self._loaded_code(), self._shared.samples(outcome.spans), job.batch)
            check_complete(self._loaded[0] if train.is_trial or not job.privacy.epsilon else None)
            raise AttemptFailed(
                "training diverged", why=error.what, mend="lower learning_rate", summary=DIVERGED
            ) from None
        with stopwatch.measuring("parameters"):
            self._local_rounds().run.save(model, train.room_bytes)
        work = outcome.work
        if work is None and self._samples_of_files:  # the number of files would be a wrong weight
            work = Work(min(self._samples_of_files, AMOUNT_MAX), "samples", 0, train_s)
        if work is None and self._tables and (job.overlap or job.has_small_results):  # to tell where the time goes
            work = Work(self._tables[0].count, "samples", 0, train_s)
        return None if work is None else replace(work, spent=stopwatch.read())

    def _train_model(
        self,
        model: nn.Module,
        train: TrainRequest,
        corrected: scaffold.Correction | None,
        early: EarlyAttempt | None = None,
    ) -> Outcome:
        assert self._tables is not None, "the caller checks it"
        if not model.training:  # otherwise a kept model's layers stay in the modes that the code has given them
            model.train()
        seed = self._seed("round", train.round, train.site_seed)
        data = self._loaded[0] if self._shared is None else self._shared.samples(train.spans)
        correction = () if corrected is None else corrected.gradients(model)
        return self._local_rounds().train(Attempt(train, model, data, self._tables[0].count, seed, correction, early))

    def _evaluate(self, model: nn.Module, round_: int = 0, run: Run | None = None) -> EvaluateReply:
        """Evaluate the model on the hold-out, with the code's function or the default one; round 0: at the end."""
        code, kept = self._loaded_code(), self._local_rounds().kept
        if self._tables is None:
            raise UsageError("this trainer was given no data")
        is_kept, own = kept is not None and model is kept.model, code.function("evaluate")
        device = self._device(None if self._has_predict or self._local_rounds().takes_run else own)
        if self._leaves_placement_to_code:
            can_place = own is not None and not self._has_predict and asks_for(own, RUN)
            is_moved = not (can_place or is_placed(model)) and fits_whole(model, device)
        else:
            is_moved = not is_kept or self._local_rounds().keeps_model_without_run
        with kept.borrowed() if kept is not None and is_kept else nullcontext():
            return self._compute_metrics(model.eval().to(device) if is_moved else model.eval(), round_, run)

    def _compute_metrics(self, model: nn.Module, round_: int, run: Run | None) -> EvaluateReply:
        code, (_, held_out) = self._loaded_code(), self._loaded
        own, batch = code.function("evaluate"), self._prepared_job().batch
        rounds = self._local_rounds()
        more = {RUN: run or rounds.run} if own and rounds.takes_run and asks_for(own, RUN) else {}
        self._seed("evaluate", round_)
        with code.reported(), torch.no_grad():
            if self._prepared_job().privacy.is_dp_sgd:
                return EvaluateReply((), self._count_privately(model))
            if self._bundle is not None and self._held_out is not None:
                return EvaluateReply(*evaluate_with_predict(model, code, self._bundle, self._held_out, held_out, batch))
            return EvaluateReply(*(results(own(model, held_out, **more)) if own else evaluate(model, held_out, batch)))

    def _count_privately(self, model: nn.Module) -> MetricCounts | None:
        code, bundle = self._loaded_code(), self._bundle
        if bundle is None or self._held_out is None:
            return self._private.count_rows(model, code)

        def make_sample() -> Sample:
            return made_up_sample(self._use.columns, bundle, self._exporter(model).input_shape())

        return self._private.count_predicted_rows(model, code, bundle, self._held_out, make_sample)

    def _evaluate_result(self, parameters: Parameters) -> EvaluateReply:
        """Evaluate parameters, and find out whether others would get the same without what stays here."""
        model, personal = self._current_model(parameters, before=0), self._personal.newest(ROUNDS_MAX + 1)
        if personal is None or holds(model, personal):  # buffers that training has not changed
            return self._evaluate(model)
        try:
            bare = self._evaluate(model).metrics
        except AttemptFailed:
            bare = ()
        del model
        found = self._evaluate(self._current_model(parameters))
        return replace(found, is_personal=differing(found.metrics, bare) is not None)

    def _check(self, parameters: Parameters, exported: int) -> CheckReply:
        """Evaluate the exported file; unless it gives the outputs of this site's model, compare their metrics."""
        evaluate_alone = partial(self._evaluate, run=SingleProcessRun(self._local_rounds().run.device))
        if kind := self._prepared_job().publish_as:
            return check_published(self._fine_tuned(self._model(parameters)), kind, exported, evaluate_alone)
        check = ExportCheck(bytes(mapped(exported)), model := self._model(parameters))
        with check.answering():
            of_file = evaluate_alone(model)
        if not check.has_answered:
            with self._loaded_code().reported():
                check.compare(self._exporter(model).example(rows=CHECKED_ROWS))
        if check.is_equal or not check.has_answered:
            return CheckReply(check.is_equal)
        del check, model
        return compared(*map(all_metrics, (evaluate_alone(self._model(parameters)), of_file)))

    def _serve(self, exported: int, file: str) -> Written:
        """Answer rows as a serving site would.

        No code of the job has run in this process, and ``load`` has changed no row.
        """
        from agent.workers.training.answers.served_rows import served_rows  # noqa: PLC0415 - it loads ONNX Runtime

        assert self._bundle is not None, "prepared together with the job"
        self._seal(self._linked_images())
        torch.set_num_threads(self._threads)
        is_pipeline, held_out = (bool(self._prepared_job().publish_as), self._tables and self._tables[1])
        with explained(NOT_RUN):
            content = served_rows(_mapped(exported), held_out, self._bundle, self._source, is_pipeline=is_pipeline)
        self._place(file).write_bytes(content)
        return Written()

    def _check_answers(self, parameters: Parameters, exported: int, served: int) -> CheckReply:
        """Check the file, and then whether requests get from it what the job has evaluated."""
        job, code = self._prepared_job(), self._loaded_code()
        assert self._bundle is not None, "prepared together with the job"
        if self._tables and not self._has_predict and not (found := self._check(parameters, exported)).agrees:
            return found
        if (names := names_to_check(_mapped(exported), is_pipeline=bool(job.publish_as))) is None:
            return CheckReply(agrees=True)
        self._seed("evaluate", 0)
        judge = Judge(self._model(parameters), code, names, *unpacked(mapped(served)), job.batch)
        if self._tables is None:
            judge.load_as_in_training()
        with code.reported():
            if self._has_predict:
                return judge.with_predict(self._bundle, self._held_out)
            return judge.without_predict(self._loaded[1])

    def _seed(self, *step: object) -> int:
        """Seed a step that sees this site's data, because the code may protect them with noise."""
        part = 0 if self._data is None else self._data.part
        return seed_secretly(self._secret, self._prepared_job().seed, part, *step)

    def _device(self, own: Callable[..., Any] | None) -> torch.device:
        """This process's GPU if the site lets training use one; a function of the job's code moves the model itself."""
        if own is not None or not torch.cuda.is_available():
            return self._built_on if self._built_on.type == "cuda" else torch.device("cpu")
        return torch.device("cuda", self._rank.local)

    def _report_progress(self, done: float, work: Callable[[], Work | None] = lambda: None) -> None:
        """Also while the files of a folder are read, which may take longer than any time-out."""
        if (now := time.monotonic()) - self._reported_at >= PROGRESS_EVERY_S:
            self._reported_at = now
            self._on_progress(TrainProgress(done, self._tables[0].count if self._tables else 1, work=work()))

    def _export(self, request: ExportRequest, parameters: Parameters) -> Written:
        job, file = self._prepared_job(), self._place(request.file)
        model = self._model(parameters, before=0)  # others may get it: without what stays here
        if request.refuses_personal and (personal := list_personal(model, self._share)):
            raise AttemptFailed(
                f"the model would have {personal[0]} untrained",
                why="share leaves it out, and no final evaluation has shown that the model does without",
                mend="use final.safetensors, which has the shared tensors, or train on from it with start",
                summary="the model would lack trained tensors that share leaves out",
            )
        exporter = self._exporter(model, request.columns)
        if request.is_unmerged:
            self._fine_tuned(model).write_archive(file, is_unmerged=True)
            return Written()
        if request.as_folder or job.publish_as:
            kind = "" if request.as_folder else job.publish_as
            return exporter.write_fine_tuned(self._fine_tuned(model), kind, file, request.fallback)
        if job.code:
            return exporter.write(file, request.fallback, job.contract, lambda: self._initial()[0])
        table, load = (recipes.table_for(parameters.label, job.recipe, None), self._loaded_code().function("load"))
        assert load is not None, "every recipe has one"
        made = export_checked(model, {"image": load(table)[0].float()}, "logits")
        file.write_bytes(made.content)
        return Written(made.error_max, made.mixes_rows)

    def _write(self, parameters: Parameters, file: str) -> Written:
        if self._is_first:
            with self._place(file).open("wb") as out:
                write(parameters, out)
        return Written()

    def _place(self, file: str) -> Path:
        assert Path(file).name == file, "files are named by the control process, in one directory"
        return self._folder / file

    def _prepared_job(self) -> Job:
        if self._job is None:
            raise UsageError("no job was prepared")
        return self._job

    def _local_rounds(self) -> LocalRounds:
        if self._rounds is None:
            raise UsageError("the job's code was not loaded")
        return self._rounds

    def _loaded_code(self) -> JobCode:
        if self._code is None:
            raise UsageError("the job's code was not loaded")
        return self._code


def _explain_classes(table: ColumnTable, declared: Sequence[str]) -> None:
    """Print into the job's log what the author of a ``load`` that failed may have overlooked."""
    if missing := ", ".join(name for name in declared if name not in table):
        print(f"classes in the job file names columns that this site lacks: {missing}")  # noqa: T201 - into the log
    if texts := ", ".join(sorted(table.texts_used)):
        print(f"read as text, because classes in the job file does not name it: {texts}")  # noqa: T201 - into the log


def _is_folder_of_samples(data: LocalData) -> bool:
    return not data.is_shared and Path(data.path).is_dir()


def _mapped(descriptor: int) -> mmap.mmap:
    return mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)


def _bundle(descriptor: int) -> CodeBundle:
    return parse_bundle(os.pread(descriptor, BUNDLE_BYTES_MAX + 1, 0))  # others read it, too


def _base(descriptor: int, *, is_folder: bool) -> BaseModel:
    try:
        return BaseModel(mapped(descriptor), is_folder=is_folder, descriptor=descriptor)
    except Malformed as error:
        what = "the job's base is not a safetensors file"
        raise AttemptFailed(what, why=str(error), summary=BASE_DIFFERS) from None


def source_folder(folder: Path, rank: Rank) -> Path:
    """Processes on different hosts may have the same id."""
    return folder / f"{CODE_PREFIX}{os.getpid() if rank.network == 'private' else f'rank{rank.number}'}"


def _find_optional_recipe(job: Job) -> RecipeTraining | None:
    if not (name := job.optional_recipe):
        return None
    if name not in OPTIONAL_RECIPES:
        raise AttemptFailed(describe_missing_recipe(name), summary=describe_missing_recipe(name))
    return OPTIONAL_RECIPES[name]
