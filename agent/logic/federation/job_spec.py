"""The job file, ``job.toml``: what an operator writes to start a training job.

A job file is checked here and nowhere else: by the command line before it signs anything, and by the agent
that drafts the document. Every problem is reported at once, with its line.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from types import MappingProxyType
from typing import Annotated, Any, Literal, Protocol

from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.toml_reading import (
    Between,
    DeclaredKey,
    Each,
    LengthLimit,
    Matches,
    Problem,
    Rule,
    format_problem_count,
    keys_of,
    listed,
    read_table,
)
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME
from agent.logic.bundles.code_bundle import RECIPE, TYPED_COLUMNS_MAX, Classes, CodeBundle, SourceFile
from agent.logic.bundles.process_limits import RANKS_MAX
from agent.logic.federation.job_spec_code_keys import (
    IS_COLUMN,
    IS_METRIC,
    IS_PATTERN,
    package_requirement,
    problems_of_code,
    with_classes_as_text,
)
from agent.logic.federation.job_spec_code_recipes import DETECTOR_CODE, problems_of_code_recipe, with_recipe_code
from agent.logic.federation.job_spec_exchange_keys import problems_of_exchange
from agent.logic.federation.job_spec_split_keys import has_shared_dataset, problems_of_splitting, with_split_defaults
from agent.logic.federation.job_spec_update_keys import (
    NO_PRIVACY_KEYS,
    PrivacyKeys,
    PrivacyTable,
    fewest_sites,
    is_update_bits,
    problems_of_updates,
)
from agent.logic.federation.rounds.deadline import ROUND_TIMEOUT_S
from agent.logic.training.column_lists import Columns
from agent.logic.training.recipe_permission import describe_missing_recipe
from agent.wire import messagepack_codec
from agent.wire.catalog_documents import (
    ROUNDS_MAX,
    SHARED_PREFIX,
    UPDATE_BITS,
    Correction,
    Job,
    OuterOptimizer,
    Precision,
    Region,
    Repeat,
    RobustRule,
)
from agent.wire.model_kinds import ADAPTER

OUTER_RATES = {"adam": 0.02, "yogi": 0.02}
"""Default of ``outer_rate`` where it is not 1.

Adam and Yogi divide each parameter's step by its usual length, so that what is left is about the rate itself. Reddi et
al. 2021 (appendix D) find the best between 0.01 and 0.1.
"""
ROUND_TIMEOUTS_MAX = 4
"""Training is ended after so many times ``round_timeout_s``, as its author expects rounds of about that length."""
BEGIN_WITHIN_DAYS = 7.0
"""Default; long enough to bind data at every site."""
DAY_S = 86_400.0
DAYS_MAX = 3650.0
_IS_NAME = Matches(NAME, "it must be lower-case letters, digits and . _ - (at most 64)")
_IS_DATASET = Matches(
    re.compile(f"(?:{SHARED_PREFIX})?{NAME.pattern}"),
    f"it must be lower-case letters, digits and . _ - (at most 64), after {SHARED_PREFIX} for a shared dataset",
)
_IS_JOB_NAME = Matches(
    re.compile(r"[a-z0-9][a-z0-9._-]{0,47}"), "it must be lower-case letters, digits and . _ - (at most 48)"
)
"""A job's id appends 9 characters, and its published model's version must stay a name."""
_IS_MODEL = Matches(re.compile(f"(?:{MODEL.pattern})?"), "it must be letters, digits and . _ - (at most 64)")
_IS_VERSION = Matches(
    re.compile(f"(?:{MODEL.pattern}(?::{MODEL.pattern})?)?"), "it must be NAME or NAME:VERSION of a published model"
)
_IS_JURISDICTION = Matches(JURISDICTION, "it must be a jurisdiction, such as DE")
_IS_REGION = Matches(re.compile(rf"\*|{MODEL.pattern}"), 'it must be a region such as north, or "*"')


@dataclass(frozen=True, slots=True)
class RepeatTable:
    """``repeat``; see ``Repeat``."""

    labels_new: Annotated[int, Between(0, 10**9)] = 1
    hours_min: Annotated[float, Between(0.0, 24 * DAYS_MAX)] = 24.0
    cycles_max: Annotated[int, Between(1, ROUNDS_MAX)] = ROUNDS_MAX


class RecipeTable(Protocol):
    """The table of a job file that has the settings of a feature's recipe."""

    def job_fields(self, spec: "JobSpec") -> Mapping[str, object]:
        """Return the fields of ``Job`` that the recipe sets."""

    def find_problems(self, spec: "JobSpec") -> Iterator[Problem]:
        """Yield the problems of keys that are each right alone."""

    def find_misfit_of_repeat(self, spec: "JobSpec") -> str:
        """Return what keeps the job from being a standing one, after "repeat does not go with"; empty: nothing."""


@dataclass(frozen=True, slots=True)
class RecipeKeys:
    """What a feature's recipe adds to the job file."""

    table: type[RecipeTable]
    """A dataclass with the keys of its table."""
    defaults: Mapping[str, object]
    """The job's keys whose default is another one with this recipe."""
    keys_of_code: tuple[str, ...]
    """The keys of a job's own code that it has too."""
    find_problems: Callable[[Mapping[str, Any]], Iterator[Problem]]
    """Yields its problems with the other keys, which may be wrong themselves. It sees the jobs of all recipes."""


NO_RECIPES: Mapping[str, RecipeKeys] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class JobSpec:
    """A training job as asked for; the site adds the id and the committee."""

    name: Annotated[str, _IS_JOB_NAME]
    """Start of the job's id."""
    dataset: Annotated[str, _IS_DATASET]
    """The name to which each site's operator binds local data, or ``shared:NAME`` for a pushed dataset."""
    recipe: Literal["mnist-2nn", "mnist-cnn", "trees", "detector", "causal-lm"] | None = None
    """A model with its loss and local training; see ``agent.workers.training.recipes.shipped``.

    Exactly one of it and ``code``. ``parse_job_spec`` turns ``detector`` and ``causal-lm`` into code.
    """
    code: str = ""
    """The job's own code: a file or folder beside the job file; for the agent, the digest of its bundle."""
    needs: Annotated[tuple[str, ...], LengthLimit(64), Each(package_requirement)] = ()
    """Packages that the code needs. Wheels of those that sites may lack travel with the job."""
    wheels: str = ""
    """A folder beside the job file with these wheels, instead of pip's index; for the agent, their blob's digest."""
    classes: Annotated[dict[str, Any], LengthLimit(64)] = field(default_factory=dict)
    """The classes of each column that has some, in the order of their numbers."""
    types: Annotated[dict[str, Any], LengthLimit(TYPED_COLUMNS_MAX)] = field(default_factory=dict)
    """The type of each column that is not to get its default one."""
    statistics: Columns = ()
    """Columns whose statistics over all sites the code gets, as a file of its bundle; ``*``: all."""
    arguments: dict[str, Any] = field(default_factory=dict)
    """Keyword arguments of the code's ``train``."""
    share: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_PATTERN)] = ()
    """Patterns of the parameters that travel; empty: all."""
    base: str = ""
    """The fixed part of the model: a safetensors file, a model's folder, or ``hf:OWNER/NAME``.

    For the agent, it is the digest of its blob.
    """
    processes: Annotated[int, Between(1, RANKS_MAX)] = 1
    """Processes that train together at a site that allows so many (``torch.distributed``)."""
    time_column: Annotated[str, IS_COLUMN] = ""
    """For time series: the column by which rows are sorted, and the last ones held out."""
    group_column: Annotated[str, IS_COLUMN] = ""
    """Rows with one value in this column, such as a patient's, are all held out, or none."""
    predict: bool | None = None
    """Whether the code's function ``predict`` gives the model's answers; None: if it is clear from the source."""
    best: Annotated[str, IS_METRIC] = ""
    """The metric that selects the best round; ``-mae``: the lowest."""
    proximal: float = 0.0
    """FedProx: how strongly local training is drawn to the round's parameters."""
    start: Annotated[str, LengthLimit(4096)] = ""
    """The first parameters: a job's id, perhaps with ``:best`` or ``:final``, or a safetensors file.

    The file lies beside the job file. For the agent, this is the digest of the parameters' blob.
    """
    evaluate_only: bool = False
    """Evaluate the first parameters at the sites, and do not train."""
    patience: int = 0
    """Stop after so many rounds that are no better than the best, which is then the result; 0 = never."""
    rounds: int = 10
    epochs: int = 1
    """Local epochs a round. With a shared dataset, ``parse_job_spec`` turns the key into ``passes``."""
    round_steps: int = 0
    """Batches that each site trains on in a round."""
    round_seconds: float = 0.0
    """For how long each site trains in a round."""
    batch: int = 32
    learning_rate: float = 0.05
    sites_min: int = 2
    """A round is not committed with fewer updates. With 1, a single site's own parameters may become the mean."""
    sites_per_round: int = 0
    """Sites that are drawn at random for each round, of those that can train; 0 = all."""
    publish: Annotated[str, _IS_MODEL] = ""
    """Name under which the exported model is published; empty = do not publish."""
    publish_as: Literal["", "language", "pipeline", "adapter"] = ""
    """The kind of that model; empty = ONNX. ``atoll job submit`` finds it out."""
    publish_base: Annotated[str, _IS_VERSION] = ""
    """Publish only the LoRA adapter, for this published model. For the agent, it has the version too."""
    publish_if_worse: bool = False
    """Publish the model even if it is clearly worse than its start, or seems to be noise."""
    inherit: bool = True
    """Whether, in a learning loop, that model takes the served version's requests and answers in its form."""
    residency: Annotated[tuple[str, ...], Each(_IS_JURISDICTION)] = ()
    """Jurisdictions in which parameters and updates may be held; empty = anywhere."""
    deploy_sites: Annotated[tuple[str, ...], Each(_IS_NAME)] = ()
    """Sites that serve the published model; empty = every site allowed by ``residency``."""
    seed: int | None = None
    """Jobs with the same seed get the same random numbers at a site; None: the job has its own."""
    round_timeout_s: float | None = None
    """None: ``ROUND_TIMEOUT_S`` or a longer ``round_seconds``, and training may take as long as it makes progress."""
    is_float_mean: bool = False
    """Sum updates in float32 instead of exactly: faster for large models."""
    staleness_max: int = 0
    """A late update counts in one of this many later rounds, with less weight."""
    outer: OuterOptimizer = "none"
    """Optimizer that the aggregator applies to the mean update of a round."""
    outer_rate: float | None = None
    """None: the default of ``outer``, see ``OUTER_RATES``."""
    outer_momentum: float = 0.9
    outer_second: float = 0.99
    """Decay of the second moment (adam, yogi)."""
    outer_floor: float = 1e-3
    """Added to the square root of the second moment (adam, yogi)."""
    regions: Annotated[tuple[str, ...], Each(_IS_REGION)] = ()
    """Regions that run rounds of their own, each counted as one; ``*`` = every one with two sites."""
    region_sites_min: int = 2
    """A region's round is not committed with fewer updates."""
    local_rounds_max: int = 0
    """Rounds that a region continues alone while it is cut off."""
    ranges: int = 1
    """Number of sites that share the work of averaging, each for a part of the parameters."""
    correction: Correction = "none"
    """Correction for sites with different data."""
    precision: Precision = "float32"
    """Type in which the default training computes where that is safe."""
    begin_within_days: Annotated[float, Between(0.001, DAYS_MAX)] = BEGIN_WITHIN_DAYS
    """A job without a committed round by then fails, so that no forgotten job starts."""
    end_within_days: Annotated[float, Between(0.0, DAYS_MAX)] = 0.0
    """A job that is not over by then fails; 0 = it may take as long as it needs."""
    rule: Literal["mean", RobustRule] = "mean"
    """How a round's updates are combined; the last two withstand bad sites."""
    bad_sites_max: int = 0
    """Bad sites that ``rule`` withstands; 0 = a third of a round's."""
    update_bits: Annotated[int, is_update_bits] = 32
    """Bits of each value in a site's update: 32, 8 or 4."""
    result_bits: Annotated[int, is_update_bits] = 32
    """Bits of each value in a round's mean change. With 8 or 4, each site computes the parameters from it."""
    overlap: float = 0.0
    """The share of its next round that a site may train while its update travels."""
    privacy: PrivacyTable = field(default_factory=PrivacyTable)
    trees: RecipeTable | None = None
    """The source of ``Job.trees``. The recipe declares its keys."""
    repeat: RepeatTable | None = None
    """Train again whenever the sites have new rows."""
    passes: int = 0
    """See ``Job.passes``; no key of the file."""
    takes_run: bool = False
    """See ``Job.takes_run``; no key of the file."""

    @property
    def shared_name(self) -> str:
        """See ``Job.shared_name``."""
        return self.dataset.removeprefix(SHARED_PREFIX) if self.dataset.startswith(SHARED_PREFIX) else ""

    @property
    def is_split(self) -> bool:
        """See ``Job.is_split``."""
        return self._job_without_files().is_split

    @property
    def is_protected(self) -> bool:
        """See ``Job.is_protected``."""
        return self._job_without_files().is_protected

    def _job_without_files(self) -> Job:
        return self.with_code(Digest(bytes(32))).job(identifier=JobId(""), committee=())

    @property
    def protected_column(self) -> str:
        """See ``Privacy.group_column``. The noise for a whole site needs none."""
        return self.group_column if self.privacy.epsilon and self.privacy.unit != "site" else ""

    @property
    def controls_rounds(self) -> bool:
        """Whether it has keys that sites of 0.1 would ignore, with a wrong result."""
        return bool(self.patience or self.start or self.evaluate_only)

    @property
    def needs_measured_round(self) -> bool:
        """Whether its model must be checked, although a cycle with secure sums cannot evaluate its last round."""
        is_checked = bool(self.publish) and not self.publish_if_worse and not self.privacy.document().is_enforced
        return is_checked and self.repeat is not None and self.privacy.secure_sum

    def job(self, *, identifier: JobId, committee: tuple[SiteId, ...], regions: tuple[Region, ...] = ()) -> Job:
        """The document's body, with what only the site can add; it has no end date yet.

        Raises:
            UsageError: ``code``, ``base``, ``wheels`` or ``start`` is still a path.
        """
        values = {field.name: getattr(self, field.name) for field in fields(Job) if field.name in _KEYS}
        values |= {"code": b"", "seed": self.seed or 0, "has_seed_zero": self.seed == 0, "passes": self.passes}
        values["takes_run"] = self.takes_run
        values["cuts_quantized_updates"] = self.update_bits != UPDATE_BITS[0] and self.ranges > 1
        if self.trees:
            values |= self.trees.job_fields(self)
        values["privacy"] = replace(self.privacy.document(), group_column=self.protected_column)
        if repeat := self.repeat:
            cycles_max = min(repeat.cycles_max, ROUNDS_MAX // self.rounds)
            values["repeat"] = Repeat(repeat.labels_new, float(repeat.hours_min), cycles_max)
        if self.needs_measured_round:  # so much patience never stops a cycle, and makes its best round the result
            values["patience"] = self.patience or self.rounds
        values["robust_rule"] = "" if self.rule == "mean" else self.rule
        for name, digest in (("base", self.base), ("wheels", self.wheels), ("start", self.start)):
            values[name] = _digest(name, digest) if digest else b""
        if self.code:
            values |= {"recipe": RECIPE, "code": _digest("code", self.code)}
        if self.round_timeout_s is None:
            values["round_timeout_s"] = max(ROUND_TIMEOUT_S, self.round_seconds)
        else:
            values["round_s_max"] = self.round_timeout_s * ROUND_TIMEOUTS_MAX + self.round_seconds
        if self.outer_rate is None:
            values["outer_rate"] = OUTER_RATES.get(self.outer, 1.0)
        return Job(**{**values, "id": identifier, "committee": committee, "regions": regions})

    def with_code(self, bundle: Digest) -> "JobSpec":
        """The same job with the digest of the bundle, which has the other keys of the code, and without other files."""
        return replace(
            self,
            code=bundle.hex(),
            base="",
            start="",
            needs=(),
            wheels="",
            classes={},
            types={},
            statistics=(),
            arguments={},
            share=(),
            processes=1,
            time_column="",
            group_column=self.protected_column,
            predict=None,
        )

    def bundle(self, main: str, files: tuple[SourceFile, ...]) -> CodeBundle:
        """What the job's author signs and each site approves."""
        classes = (Classes(column, tuple(names)) for column, names in self.classes.items())
        arguments = json.dumps(self.arguments, sort_keys=True) if self.arguments else ""
        return CodeBundle(
            main,
            files,
            self.needs,
            tuple(classes),
            arguments,
            self.share,
            self.processes,
            self.time_column,
            types=tuple(self.types.items()),
            group_column=self.group_column,
            controls_rounds=self.controls_rounds,
            is_detector=self.code == DETECTOR_CODE,
        )

    def dated(self, job: Job, now_s: float) -> Job:
        """``job``, submitted at ``now_s`` (Unix time), with the dates by which it begins and ends."""
        end_by_s = int(now_s + self.end_within_days * DAY_S) if self.end_within_days else 0
        job = replace(job, begin_by_s=int(now_s + self.begin_within_days * DAY_S), end_by_s=end_by_s)
        is_private = job.privacy.secure_sum or job.privacy.epsilon
        return replace(job, submitted_ms=int(now_s * 1000)) if is_private or job.publish else job


def _digest(key: str, text: str) -> bytes:
    if not re.fullmatch("[0-9a-f]{64}", text):
        raise UsageError(
            f"{key} is {text[:80]!r}, not the digest of an uploaded file",
            mend="upload the file with POST /1/blobs, as atoll job submit does",
        )
    return bytes.fromhex(text)


_WITHOUT_TRAINING: dict[str, Any] = {
    "rounds": 1,
    "patience": 0,
    "staleness_max": 0,
    "outer": "none",
    "correction": "none",
    "ranges": 1,
    "regions": (),
    "local_rounds_max": 0,
    "rule": "mean",
    "bad_sites_max": 0,
    "update_bits": 32,
}
"""What ``evaluate_only`` sets, so that the file of a job that has trained can be used again."""
_OF_REGIONS = {"region_sites_min", "local_rounds_max"}
_OF_OUTER = {"outer_rate", "outer_momentum", "outer_second", "outer_floor"}


def _keys() -> dict[str, DeclaredKey]:
    """The keys of a job file. Numbers and lists have the bounds of the field of ``Job`` with their name."""
    document = keys_of(Job)
    bounds: dict[str, list[Rule]] = {
        name: [
            Between(note.low, note.high) if isinstance(note, messagepack_codec.Range) else LengthLimit(note.most)
            for note in key.notes
            if isinstance(note, messagepack_codec.Range)
            or (isinstance(note, messagepack_codec.AtMost) and key.kind not in {str, bytes})
        ]
        for name, key in document.items()
    }
    keys = {name: key for name, key in keys_of(JobSpec).items() if name not in ("passes", "takes_run")}
    return {name: replace(key, notes=(*key.notes, *bounds.get(name, ()))) for name, key in keys.items()}


_KEYS = _keys()
_RECIPE_TABLES = tuple(name for name, key in _KEYS.items() if key.kind is RecipeTable)


def parse_job_spec(
    raw: Mapping[str, Any],
    text: str = "",
    recipes: Mapping[str, RecipeKeys] = NO_RECIPES,
    privacy: PrivacyKeys = NO_PRIVACY_KEYS,
) -> JobSpec:
    """Check every key of a job file.

    Args:
        raw: the keys, from TOML or JSON.
        text: the file, if there is one: errors name the line.
        recipes: those that features bring, by name.
        privacy: checks ``[privacy]``.

    Raises:
        UsageError: with all problems, one a line.
    """
    for name in _RECIPE_TABLES:
        if name not in recipes and (name in raw or raw.get("recipe") == name):
            raise UsageError(describe_missing_recipe(name), mend="use a program that has it, or another recipe")
    privacy.require_support(raw)
    keys = _KEYS | {name: replace(_KEYS[name], kind=recipe.table) for name, recipe in recipes.items()}
    chosen = next((recipe for name, recipe in recipes.items() if raw.get("recipe") == name), None)
    of_splitting, raw = [*problems_of_splitting(raw)], with_split_defaults(with_classes_as_text(raw))
    of_recipe, raw = [*problems_of_code_recipe(raw), *problems_of_exchange(raw)], with_recipe_code(raw)
    raw = {**{key: least for key, (least, _) in fewest_sites(raw, privacy).items()}, **raw}
    raw = {**(chosen.defaults if chosen else {}), **raw, **privacy.replaced_keys(raw)}
    if "repeat" in raw:  # waiting for data is what it is for
        raw = {"begin_within_days": DAYS_MAX, **raw}
    raw = _with_adapter_kind(raw)
    spec, problems = read_table(keys, JobSpec, raw)
    problems += [*of_recipe, *of_splitting, *problems_of_code(raw, chosen.keys_of_code if chosen else None)]
    for recipe in recipes.values():
        problems += recipe.find_problems(raw)
    problems += problems_of_updates(raw, privacy)
    problems += _problems_together(raw)
    if spec is not None and not problems and spec.trees:
        problems += spec.trees.find_problems(spec)
    if spec is not None and not problems:
        problems += privacy.find_noise_problems(_job_of_one_sum(spec))
        problems += _problems_of_repeat(spec)
    if spec is None or problems:
        raise UsageError(
            f"the job has {format_problem_count(problems)}",
            why=listed(problems, text),
            mend="correct them and submit the job again",
        )
    if has_shared_dataset(raw) and "epochs" in raw:
        spec = replace(spec, epochs=1, passes=spec.epochs)
    if spec.evaluate_only:
        spec = replace(spec, **_WITHOUT_TRAINING)
    return replace(
        spec, residency=_unique(spec.residency), deploy_sites=_unique(spec.deploy_sites), regions=_unique(spec.regions)
    )


def _with_adapter_kind(raw: Mapping[str, Any]) -> Mapping[str, Any]:
    return {"publish_as": ADAPTER.name, **raw} if raw.get("publish_base") else raw


def _unique(names: tuple[str, ...]) -> tuple[str, ...]:
    """Without repetitions, in the order given."""
    return tuple(dict.fromkeys(names))


def _job_of_one_sum(spec: JobSpec) -> Job:
    least = spec.region_sites_min if spec.regions else spec.sites_min
    summed = replace(spec, code="", base="", wheels="", start="", sites_min=least)
    return summed.job(identifier=JobId(spec.name), committee=())


def _problems_of_repeat(spec: JobSpec) -> Iterator[Problem]:
    if spec.repeat is None:
        return
    misfits = {
        "evaluate_only, which makes no model; remove one of them": spec.evaluate_only,
        "regions, which count rounds of their own; leave regions out": spec.regions,
    }
    if spec.trees and (misfit := spec.trees.find_misfit_of_repeat(spec)):
        misfits[misfit] = True
    yield from (Problem(("repeat",), f"repeat does not go with {why}") for why, is_set in misfits.items() if is_set)
    if spec.needs_measured_round and spec.rounds == 1:
        text = "with secure aggregation, only a second round measures the cycle's model before it is published"
        mend = "raise it, or set publish_if_worse = true and compare the versions by a rollout with better_on"
        yield Problem(("rounds",), f"rounds is 1, but {text}; {mend}")
    if spec.repeat.labels_new and spec.privacy.document().is_enforced:
        text = 'must be 0 with unit = "shard" or "site", where no count of rows leaves a site; hours_min sets the pace'
        yield Problem(("repeat",), f"repeat.labels_new {text}")


def _problems_of_sampling(raw: Mapping[str, Any]) -> Iterator[Problem]:
    key = "sites_per_round"
    sampled, least = raw.get(key, 0), raw.get("sites_min", _KEYS["sites_min"].entry.default)
    if not isinstance(sampled, int) or sampled <= 0:
        return
    if isinstance(least, int) and sampled < least:
        text = f"is {sampled}, but a round needs {least} updates; raise it, or lower sites_min"
        yield Problem((key,), f"{key} {text}")
    if raw.get("regions"):
        text = "does not go with regions: a region's rounds take all its sites; leave regions out"
        yield Problem((key,), f"{key} {text}, as large rounds are averaged in groups anyway")
    if raw.get("correction", "none") != "none":
        text = "does not go with correction: it needs the control variates of all sites in each round"
        yield Problem((key,), f"{key} {text}; try proximal = 0.01 instead")


def _problems_of_evaluation(raw: Mapping[str, Any]) -> Iterator[Problem]:
    if raw.get("evaluate_only") is not True:
        return
    if not raw.get("start") and not raw.get("base"):
        text = 'would evaluate random parameters; add start = "ID" of a job, or a file'
        yield Problem(("evaluate_only",), f"evaluate_only {text}")
    if raw.get("publish"):
        text = "does not go with evaluate_only, which makes no model; remove it"
        yield Problem(("publish",), f"publish {text}")


def _problems_of_adapter(raw: Mapping[str, Any]) -> Iterator[Problem]:
    key = "publish_base"
    if not raw.get(key):
        if raw.get("publish_as") == ADAPTER.name:
            yield Problem(("publish_as",), f"publish_as needs {key}, the published model that the adapter is for")
        return
    if not raw.get("publish"):
        yield Problem((key,), f"{key} does nothing without publish, the name of the adapter")
    elif raw["publish"] == str(raw[key]).partition(":")[0]:
        yield Problem((key,), f"{key} is the model that the job would replace; give the adapter another name")
    if not (raw.get("code") and raw.get("base")):
        yield Problem((key,), f'{key} is for jobs that train a LoRA adapter on a base, such as recipe = "causal-lm"')
    elif raw["publish_as"] != ADAPTER.name:
        yield Problem(("publish_as",), f"publish_as does not go with {key}; remove one of them")


def _problems_together(raw: Mapping[str, Any]) -> Iterator[Problem]:
    """Problems of keys that do not fit together."""
    if raw.get("outer", "none") == "none" and (idle := sorted(raw.keys() & _OF_OUTER)):
        yield Problem((idle[0],), f"{idle[0]} does nothing without outer, e.g. outer = 'momentum'")
    if not raw.get("regions") and (idle := sorted(raw.keys() & _OF_REGIONS)):
        yield Problem((idle[0],), f"{idle[0]} does nothing without regions, e.g. regions = ['*']")
    if raw.get("local_rounds_max") and not raw.get("staleness_max"):
        text = "local_rounds_max needs staleness_max: such rounds count late"
        yield Problem(("local_rounds_max",), text)
    yield from _problems_of_sampling(raw)
    yield from _problems_of_evaluation(raw)
    yield from _problems_of_adapter(raw)
    if raw.get("correction", "none") != "none":
        for key in ("regions", "staleness_max"):
            if raw.get(key):
                text = "does not go with correction: control variates belong to one round and one site"
                yield Problem((key,), f"{key} {text}")
