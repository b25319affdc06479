"""Messages between the control process and its training workers, over an inherited socket pair.

Both ends always have the same version. Each request has one reply; a worker answers ``RequestFailed`` if a request
fails, and a crash closes the channel. Input files are passed as read-only descriptors, so a confined process
needs no paths; a trainer writes its results under the given name in its job's folder.
"""

from dataclasses import field
from typing import Annotated, Literal

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.answer_checks import AnswerForm, CheckedRows, Reaction
from agent.logic.bundles.code_bundle import Classes
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.bundles.column_kinds import GpuState
from agent.logic.bundles.error_summary import Cause
from agent.logic.bundles.process_limits import RANKS_MAX
from agent.wire.catalog_documents import SHARDS_MAX, Job, ModuleShape
from agent.wire.data_minimum import NO_MINIMUM, Minimum
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo, Columns, NotationBits
from agent.wire.internal.collected_data import TAUGHT_BYTES_MAX
from agent.wire.membership_records import Counter
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import AtMost, Range, Tagged, omitted
from agent.wire.training_work import Spans, Work
from agent.wire.worker_settings import NO_DEVICE, DeviceSettings

Text = Annotated[str, AtMost(1000)]
FileName = Annotated[str, AtMost(80)]
Seed = Annotated[int, Range(0, 2**63 - 1)]
Samples = Annotated[int, Range(1, 2**40 - 1)]
"""As in ``agent.wire.mesh_calls.Offer``; the aggregation limits the sum of a round."""
PathText = Annotated[str, AtMost(4096)]
"""Linux's PATH_MAX."""
GPUS_MAX = 63
"""Highest number of a GPU."""
Metrics = Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(16)]
COLUMNS_KNOWN_MAX = 65_536
"""More than a human has genes; further columns are not compared between sites."""
ColumnNumbers = Annotated[tuple[Counter, ...], AtMost(COLUMNS_KNOWN_MAX)]
AllColumns = Annotated[tuple[ColumnInfo, ...], AtMost(COLUMNS_KNOWN_MAX)]
Shape = Annotated[tuple[Counter, ...], AtMost(16)]
PublishedKind = Literal["", "language", "pipeline"]
"""As ``Job.publish_as``, for a whole model."""
ADAPTER_CONFIG_BYTES_MAX = 1 << 18
"""Room for the name of each module of a large model, which peft may list."""
ADAPTER_MODULES_MAX = 1024
"""Seven modules in 128 layers that all have other shapes."""
RENYI_ORDERS = 69
"""A privacy cost has a number for each order of the Renyi divergence."""
SILENCE_S_MIN = 60.0
"""Shortest time-out of a trainer: it loads and evaluates the parameters before its first progress report."""


class LocalData(Struct):
    """A site's data set, as its operator has bound it in ``[datasets.NAME]``."""

    path: PathText
    """A file or a folder."""
    query: Annotated[str, AtMost(10_000)] = ""
    """SQL for a database: the job sees only its result."""
    holdout: Annotated[float, Range(0.0, 0.9)] = 0.1
    """Share of the samples that models are evaluated on."""
    part: Annotated[int, Range(0, 9_999)] = 0
    parts: Annotated[int, Range(1, 10_000)] = 1
    """``atoll job try`` divides the data among this many pretended sites; this one gets share ``part``, from 0."""
    is_shard: bool = omitted(False)
    """The file was written for ``ShardRequest``, and all its rows are trained on."""
    has_floor: bool = omitted(False)
    """Whether the operator demands some protection for the data set (``agent.logic.training.egress_policy``)."""
    needs_approval: bool = omitted(False)
    """Only code that this site has approved may run on the data."""
    cycle: Counter = omitted(0)
    """The cycle of a standing job; each takes the rows that have been added (``agent.workers.data.job_rows``)."""
    samples: PathText = omitted("")
    """The labelled samples of a data set that collects beside its ``path``; jobs read both."""
    minimum: Minimum = omitted(NO_MINIMUM)
    holds_out_persons: bool = omitted(False)
    """Divide the rows as for ``Privacy.group_column``: a trial evaluates such a job without its privacy."""
    samples_origin: PathText = omitted("")
    """If ``samples`` is a launcher's copy, the path of the original; the keys of its pictures depend on that path."""
    hidden: Annotated[str, AtMost(200)] = omitted("")
    """A column that only groups rows. Code that takes all columns would learn from the key that samples carry."""
    notation: NotationBits = omitted(0)
    """What the settings ``decimal`` and ``dates`` say about the file at ``path``."""
    shuffle_key: Text = omitted("")
    """Only for a shared dataset: decides the order of each shard's samples, and is the same at all sites of a job."""

    @property
    def is_shared(self) -> bool:
        """Whether ``path`` is a folder with parts of a shared dataset (``agent.logic.training.shard_selection``)."""
        return bool(self.shuffle_key)

    @property
    def paths(self) -> tuple[str, ...]:
        """The files or folders that have the rows."""
        return (self.path, self.samples) if self.samples else (self.path,)


class InputSpec(Struct):
    """An input of a model, without its values."""

    name: FileName
    dtype: Annotated[str, AtMost(16)]
    """As PyTorch names it: ``float32``."""
    shape: Shape
    """Of one row."""


InputSpecs = Annotated[tuple[InputSpec, ...], AtMost(COLUMNS_MAX)]


class DataOutline(Struct):
    """All that a process without access to rows is told about a site's data, so that it can generate rows."""

    columns: AllColumns
    """The columns, with only the names that may leave the site."""
    is_folder: bool = False
    image_size: Shape = ()
    """Height and width, if all images have the same."""
    inputs: InputSpecs = ()
    """As in ``InputsReply``."""


class AttemptFailed(UsageError):
    """A training request failed; the text is for this site's operator."""

    is_final = False
    """The round gets no other attempt at this site."""

    def __init__(
        self,
        what: str,
        *,
        why: str = "",
        mend: str = "",
        summary: str = "",
        fault: CodeFault | None = None,
        cause: Cause = "",
    ) -> None:
        """``summary``: the text for other sites; empty: type and line (``agent.logic.bundles.error_summary``).

        ``fault``: where the job's own code failed. ``cause``: who has to act before another attempt can succeed.
        """
        super().__init__(what, why=why, mend=mend)
        self.summary, self.fault, self.cause = summary, fault, cause
        self.withheld = ""
        """The message before ``agent.logic.training.egress_policy.withhold`` shortened it; it may contain cells."""


class OutOfMemory(AttemptFailed):
    """The process was killed or could not allocate: it may need more memory than there is."""


class TrainingTooLong(AttemptFailed):
    """Training would take longer than the job allows; another attempt would too."""

    is_final = True


class Interrupted(AttemptFailed):
    """This site has stopped the work itself, so the error says nothing about how the work would have ended."""

    def __init__(self) -> None:
        """Another attempt may succeed."""
        what = "the site has stopped the job's trainer"
        super().__init__(what, summary=what)


class UpdatesRejected(AttemptFailed):
    """Some updates are invalid: drop them and aggregate the rest again."""

    def __init__(self, rejected: tuple[tuple[int, str], ...]) -> None:
        """``rejected``: index and fault of each invalid update."""
        self.rejected = rejected
        faults = "; ".join(f"update {index}: {reason}" for index, reason in rejected[:3])
        # The aggregation sees no data, so the text may go to other sites.
        super().__init__(f"{len(rejected)} updates cannot be counted", why=faults, summary=faults)


# --- control -> trainer --------------------------------------------------------------------------
class PrepareRequest(Struct):
    """Read the data, if any, before any code of the job runs; answered by ``PrepareReply``.

    Optional descriptors: the job's own code (``agent.logic.bundles.code_bundle``), and the fixed part of its model
    (``agent.logic.training.safetensors_header``).
    """

    job: Job
    data: LocalData | None = None
    secret: Annotated[bytes, AtMost(32)] = field(default=b"", repr=False)
    """Seeds this job's random numbers at this site."""
    outline: DataOutline | None = None
    """Given instead of ``data`` to a process that may not read rows."""
    row_files: Annotated[int, Range(0, 2)] = 0
    """The number of additional descriptors: a file for the list of the job's rows, and the list from an earlier reading
    (``agent.workers.data.job_rows``).
    """
    alarms: Annotated[bytes, AtMost(2 * TAUGHT_BYTES_MAX)] = omitted(b"")
    """The learning worker's answer at ``ALARMS_PATH``, if the job is to keep the served version's alarms."""


class LoadRequest(Struct):
    """Run the job's code or recipe: build the model and convert the data; answered by ``LoadReply``."""


class InitialiseRequest(Struct):
    """Write the initial parameters; answered by ``Written``.

    They come from the safetensors file in the descriptor if there is one, and otherwise from the job's seed.
    """

    file: FileName
    needs_example: bool = False
    """Fail unless the code has ``example``: this site is to export the model in the end, and has no data to take an
    input from.
    """
    cycle: Counter = omitted(0)


class Plan(Struct):
    """What one round of a job with ``epsilon`` does at one site."""

    noise: float
    """The deviation of the noise, divided by the sensitivity."""
    rate: float
    """Probability with which a row is in a step's batch."""
    steps: Counter
    """The largest number of noisy sums in a round."""
    deviation: float
    """The standard deviation of the noise on each value of a sum of clipped parts."""
    cost: Annotated[tuple[float, ...], AtMost(RENYI_ORDERS)]
    """What a round's update costs one record, or one person in a job with ``group_column``."""


class TrainRequest(Struct):
    """Train from the parameters in the descriptor; answered by ``TrainReply``.

    Second descriptor, for jobs with SCAFFOLD: the state after the previous round.
    """

    round: Annotated[int, Range(1, 10_000)]
    site_seed: Seed
    file: FileName
    start: Text = ""
    """Unique names of the files in the descriptors; a blob's name is its digest."""
    room_bytes: Counter = 0
    """How much may be written to the job's folder, checkpoints included."""
    whole_round: Counter = 0
    """The round number that the job's code gets, if it differs from ``round``: a region counts its own rounds."""
    is_noiseless: bool = False
    """Clip, but add no noise: ``atoll job try`` shows what the noise costs."""
    is_trial: bool = False
    """The data are the author's own, so a row that fails is reported also with ``epsilon``."""
    plan: Plan | None = None
    """With ``epsilon``: what the ledger has charged."""
    spans: Spans = omitted(())
    """The samples of a shared dataset that may be used, in this order."""
    step: Counter = omitted(0)
    """The job's global step at the round's start."""
    seconds: Annotated[float, Range(0.0, 1e9)] = omitted(0.0)
    """How long to train; 0 if the round is not timed."""
    quota: Counter = omitted(0)
    """Code that cannot stop by itself gets only so many samples of ``spans``; 0: all."""
    rounds: Counter = omitted(0)
    passes: Counter = omitted(0)
    """The job's present length, which an extension may have raised; 0: as in ``PrepareRequest.job``."""
    passes_done: Annotated[float, Range(0.0, 1e12)] = omitted(0.0)
    """Passes over the shared dataset that earlier rounds have made; 1.5 is the middle of the second."""
    passes_planned: Annotated[float, Range(0.0, 1e12)] = omitted(0.0)
    """Those that all sites together are expected to make in this round."""
    evaluates: bool = omitted(True)
    """False: the reply has no metrics."""
    is_early: bool = omitted(False)
    """Go on from the model as the last request has left it; answered by ``Paused``.

    The only descriptor is a pipe. When its other end is closed, the trainer pauses after its current step.
    """


class MergeRequest(Struct):
    """After ``Paused``: add the early steps to the descriptor's parameters, and go on; answered by ``TrainReply``."""

    file: FileName
    evaluates: bool = True
    """As in ``TrainRequest``."""


class DropRequest(Struct):
    """After ``Paused``: end the early attempt without a result; answered by ``Paused``."""


class ShardRequest(Struct):
    """Instead of ``LoadRequest``: write the rows of one of the job's shards; ``PrepareReply`` has their number."""

    number: Annotated[int, Range(0, SHARDS_MAX - 1)]
    key: Annotated[bytes, AtMost(32)] = field(repr=False)
    """Decides which rows fall into which shard."""
    file: FileName


class EvaluateRequest(Struct):
    """Evaluate the parameters in the descriptor on the hold-out; answered by ``EvaluateReply``."""


class ExportRequest(Struct):
    """Export the parameters in the descriptor as ONNX; answered by ``Written``."""

    file: FileName
    as_folder: bool = False
    """Instead, write a tar file of the folder that transformers loads the model from."""
    columns: Columns = ()
    """The columns that the job's sites have reported. They name the model's inputs if this site has other data, or
    none.
    """
    fallback: AnswerForm = ""
    """One of ``FALLBACKS``."""
    is_unmerged: bool = omitted(False)
    """With ``as_folder``: the site has no room for the merged model."""
    refuses_personal: bool = omitted(False)
    """Fail if trained tensors stay at the sites, because no evaluation has shown that the model does without them."""


class ServeRequest(Struct):
    """Write the answers that requests to the exported model in the descriptor would get.

    It is sent instead of ``LoadRequest``, and answered by ``Written``.
    """

    file: FileName


class CheckRequest(Struct):
    """Evaluate an export on the hold-out; answered by ``CheckReply``. Descriptors: the parameters, the ONNX file.

    If a third descriptor holds the file written for a ``ServeRequest``, the answers in that file are checked too.
    Without data, only those answers are checked.
    """


class UseRequest(Struct):
    """Tell what the job's code has used so far, also if it has failed; answered by ``UseReply``."""

    has_gpu: bool = False
    """The site has given it a GPU."""


class InputsRequest(Struct):
    """Tell the types and shapes of what the model gets for a row; answered by ``InputsReply``."""


class RowCheckRequest(Struct):
    """Instead of ``LoadRequest``: fail if the code cannot use some row, and name it; answered by ``Written``."""


class RowDryRunRequest(Struct):
    """Instead of ``LoadRequest``: count the rows on which the code fails; answered by ``RowDryRunReply``."""

    rows_max: Counter


class InputOrderRequest(Struct):
    """Write what the layers get for made-up rows, with the ``start`` in the descriptor; answered by ``Written``.

    A second descriptor has that file of the earlier code. The reply is then ``InputOrderReply``.
    """

    file: FileName
    classes: Annotated[tuple[Classes, ...], AtMost(64)]
    """Those of the earlier code, so that both get the same rows."""


class LoadCheckRequest(Struct):
    """Instead of ``LoadRequest``: find out if ``load`` computes across rows; answered by ``LoadCheckReply``."""

    is_made_up: bool = False
    """Whether to check generated rows with the data's columns, so that the answer reveals nothing about real rows."""
    needs_proof: bool = False
    """Of a site's own rows, ask only whether the verdict is ``proven``."""


# --- trainer -> control --------------------------------------------------------------------------
class TrainerReady(Struct):
    """The libraries are loaded and the process is confined."""

    runtime: Text
    """For example ``torch 2.13.0``."""
    sandbox: Text
    """Protections in force: ``landlock 7, seccomp``, or why there are none."""
    device: Text = "cpu"
    """Where a trainer has computed in its sandbox: ``cpu``, or a GPU such as ``cuda:0``."""
    passed_over: Text = ""
    """Why a trainer does not use the GPU that the site has given it."""


class PrepareReply(Struct):
    """The data is read; 0 samples without a dataset. With ``Privacy.group_column``, all numbers count persons."""

    samples: Counter
    holdout: Counter
    columns: AllColumns = ()
    rows: Annotated[str, AtMost(16)] = ""
    """As in ``DataReport``."""
    image_size: Shape = ()
    """As in ``DataOutline``."""
    new_rows: Counter = omitted(0)
    """Rows that no earlier cycle of a standing job has had."""


class InputsReply(Struct):
    """What the model takes; empty if the code has ``example``, or if that cannot be found out."""

    inputs: InputSpecs = ()


class ModelSize(Struct):
    """How large a job's model is; a tied weight counts once."""

    values: Counter = 0
    """Of all parameters."""
    shared_values: Counter = 0
    """Of the tensors that travel."""
    trained_values: Counter = 0
    trained_bytes: Counter = 0
    """In the model's own types."""
    frozen_bytes: Counter = 0
    buffer_values: Counter = 0
    """Those of ``shared_values`` that are in buffers."""

    @property
    def training_bytes(self) -> int:
        """The memory of all parameters, and of the gradients of those that are trained."""
        return self.frozen_bytes + 2 * self.trained_bytes


class AdapterOutline(Struct):
    """The LoRA adapter that a job publishes, without its values."""

    config: Annotated[str, AtMost(ADAPTER_CONFIG_BYTES_MAX)]
    """Its ``adapter_config.json``."""
    modules: Annotated[tuple[ModuleShape, ...], AtMost(ADAPTER_MODULES_MAX)]


class LoadReply(Struct):
    """The job's code can be used."""

    has_folder: bool = False
    """Whether the base is a folder and the model is from transformers, so that the result can be a folder too."""
    kind: PublishedKind = ""
    """The kind of model that such a folder is published as."""
    size: ModelSize = ModelSize()
    gpu_bytes: Counter = 0
    """The memory of the GPUs that share one copy of the model; 0 if it may as well train on the CPU."""
    adapter: AdapterOutline | None = None
    """Set if the job has ``publish_base``."""


class UseReply(Struct):
    """The columns that the code has read, by their places in ``PrepareReply.columns``."""

    read: ColumnNumbers
    """In the order in which it first read them."""
    by_name: ColumnNumbers
    """The columns that the code has asked for by a name that does not come from a loop over the table."""
    gpu: GpuState = ""
    """As in ``DataReport``."""
    is_copied: bool = False
    """It has taken all columns at once, as ``dict(table)`` does."""
    skipped_percent: Annotated[int, Range(0, 100)] = 0
    cut_percent: Annotated[int, Range(0, 100)] = 0
    """As in ``DataReport``."""


class RowDryRunReply(Struct):
    """Exact numbers about the training rows, for this site's operator alone."""

    rows: Counter
    tried: Counter
    failed: Counter
    left_out: Counter
    """Rows that ``load`` filters out."""
    unlisted_cells: Counter
    cause: Text
    """Type and line of the first error."""
    example: Text
    """Its text, which may have a cell."""
    unlisted_columns: Text = ""
    """Names the columns of ``unlisted_cells``."""


class InputOrderReply(Struct):
    """Whether the model answers as with the earlier code; ``has_moved``: with the ``start`` that was written."""

    is_alike: bool
    has_moved: bool = False


class LoadCheckReply(Struct):
    """Whether the result of ``load`` for a row, or else the model's input in ``evaluate``, depends on other rows."""

    verdict: Literal["independent", "dependent", "proven", "in evaluate", "unknown"]
    """``proven``, with a shared dataset or ``needs_proof``: dependent, and not by packing, padding or chance."""


class Written(Struct):
    """The file is complete. ``error_max``: largest difference of an export from PyTorch, relative to the outputs."""

    error_max: Annotated[float, Range(0.0, 1e9)] = 0.0
    mixes_rows: bool = False
    """The exported model's answer for a row depends on the others in its batch."""
    answers: AnswerForm = ""
    reaction: Reaction = ""


class TrainReply(Struct):
    """The update (the parameters after local training) is complete in the job's folder."""

    metrics: Metrics
    """Results of the base parameters on the hold-out, as in ``EvaluateReply``."""
    train_s: Annotated[float, Range(0.0, 1e9)]
    counts: MetricCounts | None = None
    spans: Spans = omitted(())
    """The first samples of ``TrainRequest.spans``, as far as they were used."""
    work: Work | None = omitted(None)


class Paused(Struct):
    """An early attempt does not train any more."""

    can_go_on: bool
    """It waits for ``MergeRequest`` or ``DropRequest``. False: it was dropped, or the job's code cannot have one."""


class EvaluateReply(Struct):
    """Results on the hold-out, such as accuracy, loss and chance."""

    metrics: Metrics
    counts: MetricCounts | None = None
    """For the built-in metrics; None if the job has only its own."""
    is_personal: bool = False
    """The results are different without the tensors that stay at this site."""


class CheckReply(Struct):
    """How an export does on the hold-out."""

    agrees: bool
    figure: Metrics = ()
    """If the export disagrees: the first metric that differs, with the value that the job has found. It is empty if
    only outputs were compared.
    """
    of_file: Metrics = ()
    """The same metric, measured on the exported file; empty if it has no value."""
    fallback: AnswerForm = ""
    """If only the export's names are wrong: the form of answers to which an export must be limited."""
    rows: CheckedRows = ""


class TrainProgress(Struct):
    """Progress of training; ``TrainReply`` or ``RequestFailed`` follows."""

    done: Annotated[float, Range(0.0, 1.0)]
    """Completed share of the steps."""
    samples: Samples
    is_guess: bool = omitted(False)
    """Nothing is known of the steps yet: the share only says that the trainer is at work."""
    is_queued: bool = omitted(False)
    """The site waits for its engine to provide hosts."""
    work: Work | None = omitted(None)
    """So far in this round."""
    is_fetching: bool = omitted(False)
    """The site waits for shards of the job's shared dataset."""


class RequestFailed(Struct):
    """The request failed; the process continues."""

    reason: Text
    summary: Text = ""
    """Text for other sites."""
    is_memory: bool = False
    """True if it ran out of memory."""
    fault: CodeFault | None = None


class Rank(Struct):
    """The place of a trainer among the processes that train one model together (``torch.distributed``)."""

    number: Annotated[int, Range(0, RANKS_MAX - 1)] = 0
    processes: Annotated[int, Range(1, RANKS_MAX)] = 1
    first: Counter = 0
    """The process id of the trainer with rank 0, which the other trainers need."""
    network: Literal["private", "sealed", "open"] = "private"
    """Processes of the agent's machine have a private network. The other two are those of ``[training.launcher]``."""
    local: Counter = 0
    """Its number among the processes of its machine."""


# --- control -> fork server ----------------------------------------------------------------------
class ForkRequest(Struct):
    """Start a worker; answered by ``ForkReply``. Descriptors: its channel and its log."""

    kind: Literal["trainer", "aggregation", "gate"]
    folder: PathText
    """Folder for its results and temporary files."""
    dataset: PathText = ""
    """File or folder of the dataset; empty: none."""
    threads: Annotated[int, Range(1, 512)] = 1
    memory_bytes: Counter = 0
    """Limit of its private memory; 0: none."""
    file_bytes: Counter = 0
    """Limit of each file that it writes; 0: as large as parameters may be."""
    gpu: Annotated[int, Range(-1, GPUS_MAX)] = -1
    """Number of the GPU that it may use; -1: none."""
    uses_optimizers: bool = False
    """It will use ``torch.optim``, whose first step loads PyTorch's compiler: 1.5 s and 70 MiB, best shared."""
    rank: Rank = Rank()
    packages: PathText = ""
    """Folder with packages that the job's code brings; empty: none."""
    base: PathText = ""
    """The weights of a base that is a folder, which the code may open; empty: there is none."""
    has_code: bool = False
    """It may be asked to run a job's own code, for which it narrows its sandbox."""
    device: DeviceSettings = NO_DEVICE
    samples: PathText = omitted("")
    """As in ``LocalData``."""
    may_use_nccl: bool = omitted(False)
    may_compile: bool = omitted(False)
    """As the settings ``nccl`` and ``compile`` of ``[training.code]``."""


class ReapRequest(Struct):
    """Ask for a worker's exit status and reap it; answered at once by ``ReapReply``."""

    pid: Annotated[int, Range(1, 2**31 - 1)]


# --- fork server -> control ----------------------------------------------------------------------
class ForkReply(Struct):
    """The worker has started; it sends ``TrainerReady`` on its own channel."""

    pid: Annotated[int, Range(1, 2**31 - 1)]


class ReapReply(Struct):
    """The worker's exit status, or the signal that killed it as a negative number."""

    status: Annotated[int, Range(-128, 255)] | None
    """None: still running."""


TO_FORK_SERVER = Tagged({1: ForkRequest, 2: ReapRequest})
FROM_FORK_SERVER = Tagged({1: TrainerReady, 2: ForkReply, 3: ReapReply, 4: RequestFailed})
TO_TRAINER = Tagged(
    {
        1: PrepareRequest,
        2: InitialiseRequest,
        3: TrainRequest,
        4: ExportRequest,
        5: EvaluateRequest,
        6: LoadRequest,
        7: CheckRequest,
        10: UseRequest,
        11: LoadCheckRequest,
        12: ServeRequest,
        13: RowCheckRequest,
        14: RowDryRunRequest,
        15: InputOrderRequest,
        16: MergeRequest,
        17: DropRequest,
        20: ShardRequest,
        30: InputsRequest,
    }
)
FROM_TRAINER = Tagged(
    {
        1: TrainerReady,
        2: PrepareReply,
        3: Written,
        4: TrainReply,
        5: RequestFailed,
        6: EvaluateReply,
        7: TrainProgress,
        8: LoadReply,
        9: CheckReply,
        10: UseReply,
        11: LoadCheckReply,
        14: RowDryRunReply,
        15: InputOrderReply,
        16: Paused,
        30: InputsReply,
    }
)
