"""Filters the reports of a job's own code before they leave the site.

The code runs in the same process that answers the control process, so its answers may contain anything, also rows of
the data. Other sites get numbers under names that stand in the source, which this site has approved, and the place of
an error. They never get its text.
"""

import builtins
import math
from typing import Final

from agent.logic.bundles.code_bundle import CodeBundle, Words
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.bundles.column_kinds import TYPE_NEEDED, describe_needed_type
from agent.logic.training.trainer_messages import AttemptFailed, Metrics

METRICS_MAX: Final = 8
COMPUTED: Final = frozenset({"accuracy", "loss", "chance", "mae", "mse"})
"""Metrics of code without ``evaluate``."""
RESERVED: Final = frozenset(
    {
        "holdout",
        "left_out",
        "name",
        "region",
        "round",
        "samples",
        "site",
        "sites",
        "train_s",
        "until",
        "update",
        "*outlier",
    }
)
"""Fields that a round reports for each site, beside the code's metrics."""

NO_MODEL: Final = "the code defines neither Model nor model"
NEEDS_DATA: Final = "the model's shape depends on the data, and this site has none"
NO_PYTORCH: Final = "PyTorch cannot be loaded at this site; install the extra `train` there, then run `atoll restart`"
"""Not among ``SUMMARIES``: the fork server reports it, before any code of a job runs."""
CANNOT_TRAVEL: Final = "a tensor of the model cannot be sent as float32"
NOTHING_SHARED: Final = "share matches no parameter of the model"
DIVERGED: Final = "training diverged: lower learning_rate"
BAD_ROW: Final = "the job's code cannot use a row of the site's data; atoll job show at that site names it"
TOO_FEW_ROWS: Final = "the site's data set is too small to hold some of it out"
BELOW_MINIMUM: Final = (
    "the job would train or be evaluated on less data than the site's privacy.rows_min or privacy.persons_min allows"
)
NO_LOSS: Final = "the round's parameters give no finite loss on the hold-out"
MISSING_VALUES: Final = "the data that load returns have missing values (NaN)"
MISSING_IN_COLUMN: Final = (
    "the shared dataset has missing or infinite numbers, which load passes on: replace them there, e.g. with"
    " nan_to_num(0, 0, 0), or leave out their rows"
)
NOT_PAIRS: Final = "the default training takes (inputs, targets): two tensors of one length, or a Dataset of such pairs"
OWN_LOOP: Final = "SCAFFOLD corrects the steps of the default training, and the code has its own"
NEEDS_RUN: Final = (
    "round_steps and round_seconds cannot stop a train that loops by itself: write train(model, data, run), and loop"
    " over run.batches(data)"
)
NO_LOOP: Final = "the job's steps, seconds and shared samples come from run.batches(data), which train has not called"
NO_BATCH: Final = (
    "train has drawn no batch: loop over run.batches(data), with data that are not empty and no used-up generator"
)
PROCESSES_DIFFER: Final = (
    "the site's processes have trained different parameters: begin train with `model = run.parallelize(model)`, and"
    " call that model"
)
OTHER_PARAMETERS: Final = (
    "the optimizer's steps have not changed the model: make it from model.parameters() after run.parallelize, and call"
    " loss.backward() before optimizer.step()"
)
NEVER_CHANGED: Final = (
    "train draws batches, but does not change the model: call loss.backward() and optimizer.step(), with a learning"
    " rate above 0"
)
SCHEDULER_OUT_OF_STEP: Final = (
    "step a kept scheduler once for each batch, or tell run.keep its step, as in"
    " run.keep(name, make, step=run.round - 1)"
)
STEPS_UNKNOWN: Final = (
    "run.steps is known only if rounds and round_steps set the job's length;"
    " compute the schedule from run.progress instead"
)
RUN_WITH_EPSILON: Final = (
    "with epsilon, train cannot take run, because nothing that has seen the rows may outlive its round"
)
NO_METRICS: Final = "evaluate does not return a dict of at most 8 names and numbers"
NO_ANSWERS: Final = "predict does not return a dict with a fitting value for each row; atoll job try says why"
NOT_SERVED: Final = "requests cannot be answered with this predict"
NOT_SCORES: Final = "the outputs do not fit the targets"
NO_PREDICTION: Final = "it is not clear which output of the model predicts the targets"
NOT_EQUAL: Final = "the exported model gives other outputs than PyTorch"
NOT_RUN: Final = "the exported model cannot be run"
NO_EXAMPLE: Final = "the export needs an input of the model: define example"
NO_EXAMPLE_HERE: Final = "the export needs an input of the model; this site has no data, and the code no example"
NO_SHAPE: Final = "lazy layers get their shape from an input of the model: define example"
BASE_DIFFERS: Final = "the base does not fit the code's model; atoll job try says where"
CLASSES_NOT_MOVED: Final = "the weights of start cannot follow its classes into another order; list them as its job did"
START_DIFFERS: Final = "start does not have the names and shapes of the model; atoll job try says where"
NOT_EXPORTED: Final = "the model cannot be exported to ONNX"
NOT_CONVERTED: Final = "the trained model or its tokenizer cannot be converted for serving"
NOT_MERGED: Final = "the trained model cannot be saved as a folder for transformers"
NOT_PUBLISHED: Final = "a job cannot publish this model of transformers; atoll job try says why"
NO_MEMORY: Final = "the job's code needs more memory than there is"
EXCEEDED: Final = "the job's code exceeded this site's resource limits"
NO_NCCL: Final = "NCCL is not allowed at this site: use gloo, or ask its operator for [training.code] nccl = true"
NO_COMPILER: Final = "torch.compile needs [training.code] compile = true at this site, and a job without epsilon"
COLUMN_UNCLEAR: Final = "the site's data are unclear in a column that the code uses"
KEEPS_STATISTICS: Final = (
    "with epsilon, no layer may keep statistics of the rows: use LayerNorm or GroupNorm instead of BatchNorm"
)
CHANGES_BUFFERS: Final = (
    "with epsilon, forward may change no buffer and no parameter, because the change would have no noise"
)
TRAINED_NOT_SHARED: Final = "with epsilon, every trained parameter must be shared: add it to share, or freeze it"
NOISY_CONSTANTS: Final = (
    'with unit "shard" or "site", all that is shared gets noise: leave buffers and frozen parameters out of share'
)
MORE_SAMPLES: Final = (
    "with epsilon, load must return at most one sample for each row: give rare classes more weight with "
    "data.gradients(class_weights=...)"
)
ONE_ROW: Final = (
    "with epsilon, load gets one row at a time, and this one needs several: use constants instead of statistics, "
    "class_weights instead of resampling, and no squeeze()"
)
KEEPS_ITERATOR: Final = (
    "with epsilon, the code may keep no iterator or generator outside its functions, because it would carry one row "
    "to the next"
)
NOT_WEIGHTS: Final = (
    "class_weights needs a number from 0 up for each class, not all 0, and each row's target must be the number of "
    "one class"
)
NO_ROWS: Final = "with epsilon, train gets no rows: write `for _ in data.gradients(): optimizer.step()`"
STEPS_SPENT: Final = (
    "data.gradients() gives all steps of a round, and can be called only once; set epochs in the job file"
)
BUILT_WITHOUT_DATA: Final = (
    "with epsilon, the model is built without data: write its sizes into Model, which takes no table"
)
EXPORTED_WITHOUT_DATA: Final = (
    "with epsilon, the model is exported without data: define example, which returns a made-up input"
)
TAKES_CELLS: Final = (
    "under a privacy floor or in a protected job, the shared parameters may not depend on the cells of Model's table:"
    " take sizes from classes, and means from the job's statistics"
)
ACROSS_ROWS: Final = (
    "with epsilon, load and evaluate must convert each row by itself, and this code computes across rows: use "
    "constants instead of statistics, and class_weights instead of resampling"
)
_INSTEAD_OF_FITTING: Final = (
    "use constants or nn.BatchNorm1d instead of a scaler, classes in the job file for labels, and a fixed tokenizer"
)
FITTED_TO_BATCH: Final = (
    "with a shared dataset, load gets one batch at a time, and this one makes a row's values depend on the other rows:"
    f" {_INSTEAD_OF_FITTING}; what is meant for each batch belongs in train"
)
FITTED_TO_SITE: Final = (
    "load makes a row's values depend on the other rows, so each site would convert them differently: use statistics in"
    " the job file instead of a scaler, classes there for labels, and a fixed tokenizer"
)
MAYBE_FITTED_TO_BATCH: Final = (
    "load gets one batch at a time, and what it makes of a row depends on the other rows. That is harmless if it only"
    f" packs, pads or mixes them; otherwise {_INSTEAD_OF_FITTING}"
)
ROWS_TOGETHER: Final = (
    'with epsilon, time_column needs unit = "site", and the job must have the same group_column as its code'
)
OF_PRIVACY: Final = frozenset(
    {
        KEEPS_STATISTICS,
        CHANGES_BUFFERS,
        TRAINED_NOT_SHARED,
        NOISY_CONSTANTS,
        MORE_SAMPLES,
        NO_ROWS,
        STEPS_SPENT,
        ONE_ROW,
        ACROSS_ROWS,
        KEEPS_ITERATOR,
        NOT_WEIGHTS,
        ROWS_TOGETHER,
        TAKES_CELLS,
        BUILT_WITHOUT_DATA,
        EXPORTED_WITHOUT_DATA,
    }
)
SUMMARIES: Final = OF_PRIVACY | frozenset(
    {
        COLUMN_UNCLEAR,
        NO_NCCL,
        NO_COMPILER,
        NOTHING_SHARED,
        NO_METRICS,
        NO_MODEL,
        NEEDS_DATA,
        CANNOT_TRAVEL,
        DIVERGED,
        BAD_ROW,
        BELOW_MINIMUM,
        NO_LOSS,
        MISSING_VALUES,
        MISSING_IN_COLUMN,
        FITTED_TO_BATCH,
        FITTED_TO_SITE,
        NOT_PAIRS,
        OWN_LOOP,
        NEEDS_RUN,
        NO_LOOP,
        NO_BATCH,
        PROCESSES_DIFFER,
        OTHER_PARAMETERS,
        NEVER_CHANGED,
        SCHEDULER_OUT_OF_STEP,
        STEPS_UNKNOWN,
        RUN_WITH_EPSILON,
        NOT_SCORES,
        NO_PREDICTION,
        NOT_EQUAL,
        NOT_RUN,
        NO_EXAMPLE,
        NO_SHAPE,
        BASE_DIFFERS,
        START_DIFFERS,
        CLASSES_NOT_MOVED,
        NOT_EXPORTED,
        EXCEEDED,
        NOT_CONVERTED,
        NOT_MERGED,
        NOT_PUBLISHED,
        NO_ANSWERS,
        NOT_SERVED,
        NO_EXAMPLE_HERE,
    }
)
"""Texts about a job's own code that other sites may see."""


def is_of_code(error: AttemptFailed) -> bool:
    """Whether only the code's author can correct the error, so that another attempt would fail in the same way."""
    if error.fault is None:
        return error.summary in SUMMARIES - {COLUMN_UNCLEAR, NEEDS_DATA, EXCEEDED, NO_EXAMPLE_HERE, BELOW_MINIMUM}
    kind = getattr(builtins, error.fault.kind, None)
    return not (isinstance(kind, type) and issubclass(kind, OSError))  # such as a full disk


def checked_metrics(given: Metrics, words: Words) -> Metrics:
    """Return the metrics that may leave the site; those that are no finite number are left out.

    Raises:
        AttemptFailed: a name does not stand in the source, or there are too many.
    """
    names = [name for name, _ in given]
    for name in names:
        if name in RESERVED:
            raise AttemptFailed(
                f"the code reports a metric {name!r}, a name that Atoll uses itself",
                mend="give it another name in evaluate",
                summary=f"{name!r} cannot be the name of a metric",
                cause="code",
            )
        if name not in COMPUTED and name not in words:
            raise AttemptFailed(
                f"the code reports a metric {name!r}",
                why="names must appear in its source",
                mend="write the name as a string in evaluate",
                summary="a metric's name does not appear in the code",
                cause="code",
            )
    if len(names) > METRICS_MAX or len(set(names)) < len(names):
        what = f"the code reports more than {METRICS_MAX} metrics, or one twice"
        raise AttemptFailed(what, summary=what, cause="code")
    return tuple((name, value) for name, value in given if math.isfinite(value))


def summary_for_others(error: AttemptFailed, bundle: CodeBundle, words: Words) -> str:
    """Return what other sites may know about an error of the job's own code: its type and line."""
    if error.fault is None:
        return error.summary if error.summary in SUMMARIES else "the job's code failed"
    if error.summary == MISSING_IN_COLUMN:
        is_named = error.fault.name in words.casefold()
        return describe_missing_values(error.fault.name) if is_named else MISSING_IN_COLUMN
    if error.fault.kind == TYPE_NEEDED:
        return describe_needed_type(error.fault.name if error.fault.name in words.casefold() else "")
    return _describe_fault(error.fault, bundle, words)


def describe_missing_values(column: str) -> str:
    """Return ``MISSING_IN_COLUMN`` with the name of the column."""
    return f"column {column!r} of {MISSING_IN_COLUMN}"


def _describe_fault(fault: CodeFault, bundle: CodeBundle, words: Words) -> str:
    builtin = getattr(builtins, fault.kind, None)
    is_known = isinstance(builtin, type) and issubclass(builtin, BaseException)
    text = fault.kind if is_known or fault.kind in words else "Exception"
    if fault.name in words:
        text += f" {fault.name!r}"
    lines = {file.path: file.content.count(b"\n") + 1 for file in bundle.files}
    if 0 < fault.line <= lines.get(fault.file, 0):
        text += f" at {fault.file}:{fault.line}"
    return text
