"""Catalog documents: decisions of the operators, signed by an admin's key.

A document is identified by ``(kind, name)`` and replaced as a whole. The newer stamp wins (hybrid
logical clock, Kulkarni et al. 2014), ties go to the larger author, so all sites that have seen the
same documents hold the same catalog.

To extend a document, add fields with defaults (``wire/messagepack_codec.py``). Sites pass on the signed bytes
unchanged, so fields that a site does not know are not lost. The first two fields of a new
kind are ``kind`` and ``name``: older sites keep it and pass it on as ``UnknownDocument``. A
new value in a ``Literal`` needs a new kind, because older sites refuse the document.
"""

import re
from dataclasses import field, replace
from typing import Annotated, Literal, Self

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, JobId
from agent.wire.boosted_trees import TREES, Trees
from agent.wire.limits import (
    DOCUMENT_BYTES_MAX,
    GOLDEN_CHARS_MAX,
    MEMBERS_MAX,
    MODEL_FILES_MAX,
    NAME_CHARS_MAX,
    OLDER_DOCUMENT_BYTES_MAX,
    OLDER_SITES_MAX,
    REVIEWS_MAX,
    SETTINGS_CHARS_MAX,
    UPSTREAM_CHARS_MAX,
)
from agent.wire.membership_records import ConditionBits, Counter, Identifier, Jurisdictions, Name, Port, Site
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted
from agent.wire.model_kinds import ModelKind, stored_kind

KIND_CHARS_MAX = 16
BlobDigest = Annotated[Digest, Length(32)]
OptionalDigest = Annotated[bytes, AtMost(32)]
"""A ``BlobDigest``, or empty."""
SiteNames = Annotated[tuple[Name, ...], AtMost(MEMBERS_MAX)]
Pattern = Annotated[str, AtMost(64)]
"""A name in which ``*`` stands for any number of letters."""


class Body(Struct):
    """The content of a document. Each subclass has a row in ``wire/documents/kinds.py``."""


class GpuNeeds(Struct):
    """What an engine needs of a site's GPUs for one copy of a model."""

    bytes: Counter
    """The weights, the KV cache of one long request, and the states of a few. The GPUs of a copy divide that."""
    counts: Annotated[tuple[Annotated[int, Range(1, 64)], ...], AtMost(8)] = (1,)
    """The numbers of GPUs among which the engine can divide the model, ascending. A site takes the first that fits."""
    share: Annotated[float, Range(0.0, 1.0)] = 0.0
    """The share of each GPU's memory that the publisher has asked for; 0: the GPU is the model's alone."""
    adapter_bytes: Counter = 0
    """The part of the room for adapters that the GPUs divide among them.

    The catalog has this and the next for one adapter of rank 1. A site multiplies them (``with_adapter_slots``).
    """
    adapter_bytes_each: Counter = 0
    """The part of which each GPU has a copy."""
    request_bytes: Counter = omitted(0)
    """The state that each running request has in layers with Mamba or linear attention. Sites up to 0.6 ignore it."""
    requests: Counter = omitted(0)
    """The most requests that the publisher wants a copy to run at once; 0: as many as the site allows."""


MODULES_MAX = 48
"""Kinds of linear modules in a model's layers: 7 in Llama, about 30 with experts and a vision tower."""
MODULE_CHARS_MAX = 64
BASE_NAME_CHARS_MAX = 200


class ModuleShape(Struct):
    """A linear module that some of a model's layers have."""

    module: Annotated[str, AtMost(MODULE_CHARS_MAX)]
    """Its path within the layer, as transformers names it: ``self_attn.q_proj``."""
    inputs: Counter
    """This and the next are 0 if quantization hides them."""
    outputs: Counter
    layers: Counter
    """The number of the last layer that has it, from 1."""


class BaseOutline(Struct):
    """What the push of an adapter has to know of its base, whose files may be at other sites."""

    architecture: Annotated[str, AtMost(MODULE_CHARS_MAX)]
    names: Annotated[tuple[Annotated[str, AtMost(BASE_NAME_CHARS_MAX)], ...], AtMost(4)]
    """Its repository at Hugging Face; without one, what its files call it."""
    modules: Annotated[tuple[ModuleShape, ...], AtMost(MODULES_MAX)]
    is_complete: bool = True
    """Whether ``modules`` has all that an adapter can change."""
    generates: bool = True
    """False for a model that makes embeddings or reranks."""


SMOKE_TEST_FILE = re.compile("file:([0-9a-f]{64})")
"""A ``ModelVersion.golden`` that is the digest of the blob with its text. It is no JSON, so sites up to 0.6 refuse the
version, and do not serve it untested."""


class ModelVersion(Body):
    """One version of a model and its file."""

    name: Name
    version: Name
    manifest: BlobDigest
    """Digest of the blob's manifest, which identifies the exact bytes."""
    bytes: Counter
    """Size of all its files."""
    format: Literal["onnx"]
    residency: Jurisdictions
    """Jurisdictions in which the model may be stored and run; empty = anywhere."""
    source: Annotated[str, AtMost(256)] = ""
    """For display: a file name, or the job and round that produced it."""
    golden: Annotated[str, AtMost(GOLDEN_CHARS_MAX)] = omitted("")
    """JSON: a request of the Open Inference Protocol and its expected ``outputs``. A site where the
    model answers otherwise does not serve it. Empty: none. Every site reads the catalog, so a version with a residency
    has a ``SMOKE_TEST_FILE``."""
    is_retired: bool = omitted(False)
    """No longer needed: sites that do not serve it may delete its file."""
    published_ms: Counter = omitted(0)
    """When the version was first published, ms of Unix time. If it was published with two different
    contents, the earlier one stays (``catalog/immutable_versions.py``). 0: signed by an older
    command; then the newer document wins."""
    weights: OptionalDigest = omitted(b"")
    """Manifest digest of the external data file, which holds the weights; empty: they are in the graph.

    Older sites load only the graph, and refuse the model because its weights are missing. For a model that is code, it
    holds the packages that the code brings (``bundles/locked_wheels.py``).
    """
    is_code: bool = omitted(False)
    """Whether the file is the bundle of a model's code (``bundles/code_bundle.py``) and not an ONNX graph. Older sites
    refuse it as a model that cannot be read."""
    is_language: bool = omitted(False)
    """Whether it is a language model (``serving/language_tasks.py``). Older sites refuse its golden question, which has
    other inputs than the graph."""
    upstream: Annotated[str, AtMost(UPSTREAM_CHARS_MAX)] = omitted("")
    """``UPSTREAM/MODEL`` if sites answer with a model of the server that they have as ``[upstreams.UPSTREAM]``.

    The file holds the same text. Empty: sites run the model. Older sites refuse the file, which is no ONNX model. See
    also ``ModelKind.mark``.
    """
    origin: OptionalDigest = omitted(b"")
    """The site where the version was last pushed, which has its files (``site/models/blob_search.py``).

    Empty if an older command has signed the document.
    """
    may_fuse: bool = omitted(False)
    """Whether its push has shown that fused operators change its answers only by rounding.

    Older sites run it as it is.
    """
    more_files: Annotated[tuple[BlobDigest, ...], AtMost(MODEL_FILES_MAX - 2)] = omitted(())
    """Manifest digests of its third and further files, for a GGUF model in parts.

    Beside a code bundle, the third file has fitted models (``bundles/fitted_files.py``). Older sites serve neither.
    """
    pushed_with: Annotated[tuple[Annotated[str, AtMost(64)], ...], AtMost(16)] = omitted(())
    """Options that the next push has to repeat, such as ``classes`` or ``task fill-mask``. Sites ignore them.

    Only the task has its value, because every site reads the catalog, whatever the model's residency.
    """
    expected_tensors: OptionalDigest = omitted(b"")
    """Set if its push has found that its tensors mean something else than before, and no admin has confirmed that.

    It is the digest of the earlier meaning (``serving/tensor_meaning.py``). Older sites ignore it.
    """
    tensors_confirmed_ms: Counter = omitted(0)
    """When an admin has said that applications' tensors are meant for this version, ms of Unix time; 0: never."""
    is_publishers_code: bool = omitted(False, compare=False)
    """It is code that came from a publisher, so it needs approval also at sites that run all code of admins.

    ``check_document`` sets it, and it is signed when an admin takes the document over. Older sites ignore it.
    """
    gpu_needs: GpuNeeds | None = omitted(None)
    """Set for a Hugging Face folder that an engine serves."""
    base: Annotated[str, AtMost(2 * NAME_CHARS_MAX + 1)] = omitted("")
    """For an adapter: ``NAME:VERSION`` of the model that it changes."""
    outline: BaseOutline | None = omitted(None)
    """Set if its engine takes adapters. Pushes before 0.6 leave it out."""
    engine_options: Annotated[tuple[Annotated[str, AtMost(128)], ...], AtMost(64)] = omitted(())
    """The publisher's, as ``--engine-option`` takes them, for display and for the next push.

    Sites use those in its archive, which also has the parsers that the push has chosen.
    """

    @property
    def digest(self) -> Digest:
        """``manifest``, as catalog files call it."""
        return self.manifest

    @property
    def kind(self) -> ModelKind:
        """What runs it, and how it is checked and routed."""
        return stored_kind(is_code=self.is_code, is_language=self.is_language, upstream=self.upstream)

    def as_kind(self, kind: ModelKind, upstream: str = "") -> Self:
        """Return it with the fields that store ``kind``; ``upstream`` is for a kind that needs one."""
        return replace(self, is_code=kind.needs_approval, is_language=kind.takes_text, upstream=upstream or kind.mark)

    @property
    def base_name(self) -> str:
        """For an adapter, the name of its base model."""
        return self.base.partition(":")[0]

    @property
    def upstream_name(self) -> str:
        """Name of the upstream."""
        return self.upstream.partition("/")[0]

    @property
    def packages(self) -> tuple[str, ...]:
        """The optional packages without which a site does not take it."""
        return self.kind.packages and (*self.kind.packages, *filter(None, self.name_at_upstream.split(",")))

    @property
    def name_at_upstream(self) -> str:
        """The model's name there, such as ``llama3.2:3b``."""
        return self.upstream.partition("/")[2]

    @property
    def smoke_test_file(self) -> Digest | None:
        """The blob with its smoke test; None if ``golden`` has the text."""
        found = SMOKE_TEST_FILE.fullmatch(self.golden)
        return None if found is None else Digest(bytes.fromhex(found[1]))

    @property
    def blobs(self) -> tuple[Digest, ...]:
        """All that sites store and fetch for it: its ``files``, and that of its smoke test."""
        test = self.smoke_test_file if self.golden else None
        return self.files if test is None else (*self.files, test)

    @property
    def files(self) -> tuple[Digest, ...]:
        """Digests of the model's own files, the graph first. They never change."""
        if not self.weights:
            return (self.manifest,)
        return (self.manifest, Digest(self.weights), *self.more_files)


WAIT_S_MAX = 604_800.0
"""A week."""
ERROR_RATE_MAX = 0.01
RESTART_P99_RATIO_MAX = 2.0
"""By default, how much slower requests may be answered after an upgrade or a change of settings."""
PATIENCE_S = 600.0
"""Twice the time that a site has to become healthy after an upgrade; enough for 1 GB at 15 Mbit/s."""
ATTEMPT_BITS = 53
"""Random bits of an attempt's number: two attempts of one version never get the same, and JavaScript can read it."""
COLUMNS_MAX = 1000
"""Inputs or classes of a rollout; as many as ImageNet has classes."""
BY_METRIC = " by "
"""Joins ``Rollout.better_on`` and ``metric``; no name has a blank."""
COLUMN_CHARS_MAX = 200
ColumnName = Annotated[str, AtMost(COLUMN_CHARS_MAX)]


class Rollout(Struct):
    """How a new version replaces the previous one (``catalog/rollout.py``)."""

    previous: Name = ""
    """The version that a site serves until its turn; empty: all sites change at once."""
    attempt: Counter = 0
    """Random number of this attempt; results of other attempts do not count."""
    waves: Annotated[tuple[Annotated[float, Range(0.0, 100.0)], ...], AtMost(8)] = (5.0, 25.0, 100.0)
    """Per cent of the sites, cumulative and ascending. The first wave has at least one site; sites
    not covered by the last form one more."""
    observe_s: Annotated[float, Range(1.0, WAIT_S_MAX)] = 60.0
    """How long each site must serve the version without failing a gate."""
    error_rate_max: Annotated[float, Range(0.0, 1.0)] = ERROR_RATE_MAX
    """Largest share of failed requests (status 500 or 504), at each site."""
    p99_ms_max: Annotated[float, Range(0.0, 1e6)] = 0.0
    """Largest 99th percentile of the request time at a site; 0: not checked."""
    p99_ratio_max: Annotated[float, Range(0.0, 1000.0)] = 0.0
    """The same as a multiple of the previous version's at that site; 0: not checked."""
    requests_min: Counter = 0
    """Requests that the sites of a wave must have answered in total before the next wave starts."""
    is_paused: bool = False
    """No further site starts; those that have started continue."""
    accuracy_min: Annotated[float, Range(0.0, 1.0)] = omitted(0.0)
    """Lowest accuracy on ``holdout``, at each site that has it; 0: not checked."""
    holdout: Name = omitted("")
    """Name of the local data set with which sites measure accuracy."""
    patience_s: Annotated[float, Range(0.0, WAIT_S_MAX)] = omitted(PATIENCE_S)
    """How much longer than ``observe_s`` a wave waits for its slow sites; 0: without limit, as older sites do."""
    target: ColumnName = omitted("")
    """The column of ``holdout`` with the expected answers.

    If it is empty, only ONNX models are measured, with IDX files. Older sites always behave as if it were empty.
    """
    inputs: Annotated[tuple[ColumnName, ...], AtMost(COLUMNS_MAX)] = omitted(())
    """The columns that the model gets, in this order; empty: those that its inputs name, or else all others."""
    classes: Annotated[tuple[ColumnName, ...], AtMost(COLUMNS_MAX)] = omitted(())
    """The names of the model's class numbers."""
    better_on: Name = omitted("")
    """A collecting data set: each site takes the version only if it beats the site's own on these samples."""
    is_resumed: bool = omitted(False)
    """Only in the signed bytes, where it overrules ``is_paused``. A rollout with ``better_on`` looks paused to older
    sites, which would otherwise take the version without comparing (``wire/documents/kinds.py``)."""
    answer_field: ColumnName = omitted("")
    """The field of the model's answers that is compared with ``target``; empty: their form must tell."""
    metric: Name = omitted("")
    """What "better" means on ``better_on``; empty: the default for the kind of labels. The signed bytes have it as a
    part of ``better_on``, so that sites which know no metrics find no such data set, and keep their version."""
    is_urgent: bool = omitted(False)
    """Sites restart for this release or these settings also outside their maintenance windows."""
    written_defaults: ConditionBits = omitted(0)
    """The conditions that the user has set to their default value. Like all that she sets, they must be measured."""
    waived: Annotated[bytes, AtMost(8)] = omitted(b"")
    """The id of the one attempt that may pass with conditions that no site has measured."""
    loss_budget: Annotated[float, Range(0.0, 100.0)] = omitted(0.0)
    """With ``better_on``, a site switches on a mere lead until its answers have lost so many points of a year against
    its first version. 0: it needs proof, as older sites always do."""


IDLE_S = 3600.0
IDLE_S_MIN = 10.0
"""Time for the request that has waited for a copy to reach it."""


class Deployment(Body):
    """Where a model is served: at each site that matches all non-empty lists."""

    model: Name
    version: Name
    sites: SiteNames
    """Site names; empty = every site that matches the rest."""
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], AtMost(3)] = ()
    regions: Annotated[tuple[Name, ...], AtMost(64)] = ()
    is_active: bool = True
    """False withdraws the deployment; documents are never deleted, so that an old copy cannot
    revive them."""
    replicas: Annotated[int, Range(0, 10_000)] = omitted(0)
    """Number of matching sites that serve it, chosen alike by all
    (``catalog/replica_placement.py``); 0 = every one."""
    jurisdictions: Jurisdictions = omitted(())
    """Serve it only there, in addition to the model's residency; empty = no further limit."""
    accelerator: Literal["", "gpu"] = omitted("")
    """Only on sites with such an accelerator."""
    memory_bytes_min: Counter = omitted(0)
    """Only on sites with at least this much memory."""
    rollout: Rollout | None = omitted(None)
    """None: all sites change at once."""
    power_free_w_min: Annotated[float, Range(0.0, 1e6)] = omitted(0.0)
    """Only on sites with at least this much free power, watts; 0: no limit."""
    replaces_unproven: bool = omitted(False, compare=False)
    """The version before this one had not passed its rollout (``catalog/rollout_history.py``)."""
    replicas_max: Annotated[int, Range(0, 10_000)] = omitted(0)
    """If set, the matching sites take the model by demand (``agent.features.demand.logic``).

    Older sites read only ``replicas``, which is then ``replicas_min``, or 1 if that is 0.
    """
    replicas_min: Annotated[int, Range(0, 10_000)] = omitted(1)
    idle_s: Annotated[float, Range(IDLE_S_MIN, WAIT_S_MAX)] = omitted(IDLE_S)
    """A copy beyond ``replicas_min`` is given up after so long without a request."""

    @property
    def asks_for_hardware(self) -> bool:
        """Whether it has needs of which only each site knows whether it meets them."""
        return bool(self.accelerator or self.memory_bytes_min or self.power_free_w_min)

    def without_replicas(self) -> Self:
        """Return what it means for an adapter, whose copies are those of its base model."""
        return replace(self, replicas=0, replicas_max=0) if self.replicas or self.replicas_max else self

    def readable_by_older_sites(self) -> Self:
        """Return it with the ``replicas`` that goes with ``replicas_max``."""
        return replace(self, replicas=max(self.replicas_min, 1)) if self.replicas_max else self


class Region(Struct):
    """A region that runs its own rounds; the job combines their results."""

    name: Name
    """As in its sites' certificates."""
    committee: Annotated[tuple[Site, ...], AtMost(5)]
    """Sites of the region that hold its register."""


OuterOptimizer = Literal["none", "momentum", "nesterov", "adam", "yogi"]
Correction = Literal["none", "scaffold"]
Precision = Literal["float32", "bf16"]
RANGES_MAX = 256
"""Up to so many sites, none sends more as they get more. Each then fetches so many parts and ranges in a round."""
OLDER_RANGES_MAX = 64
"""The most that release 0.5 reads."""
PrivacyUnit = Literal["record", "shard", "site"]
RobustRule = Literal["median", "trimmed"]
"""What a job file may name as its ``rule`` besides the mean; each is a file of ``agent.workers.aggregation.rules``."""
UPDATE_BITS = (32, 8, 4)
OVERLAP_MAX = 0.5
"""A fifth of a round costs about 2 % of a language model's loss, and a whole round 10 %."""
EXCHANGE_NOTE_BYTES_MAX = 1024
"""Five lines of text."""
SUM_SITES_MAX = 64
"""Sites in one secure sum. Their shares grow with the square of this number: 148 kB for each site."""
SHARDS_MAX = 256
"""Most shards at a site; each is trained in a process of its own, in every round."""
EPSILON_MAX = 1000.0
"""Far beyond any value that protects."""


class Privacy(Struct):
    """How a job protects its sites' data; the defaults protect nothing."""

    secure_sum: bool = False
    """Updates and metrics leave a site only masked, so that the aggregator learns nothing but their sum."""
    colluders: Annotated[int, Range(1, SUM_SITES_MAX - 2)] = 1
    """Sites that may pool what they know, the aggregator included."""
    epsilon: Annotated[float, Range(0.0, EPSILON_MAX)] = 0.0
    """Differential privacy of the whole job; 0: none."""
    delta: Annotated[float, Range(1e-12, 0.01)] = 1e-5
    clip: Annotated[float, Range(1e-6, 1e6)] = 1.0
    """Largest Euclidean norm of one unit's part: a record's gradient, or the change of a shard or of a site."""
    unit: PrivacyUnit = "record"
    """What is clipped. ``record`` and ``shard`` protect one record, ``site`` all of a site's data."""
    shards: Annotated[int, Range(2, SHARDS_MAX)] = 32
    """Parts of a site's rows that are trained apart; only for ``unit = "shard"``."""
    change_max: Annotated[float, Range(1e-3, 1e9)] = 8.0
    """Largest change of one value in a round with secure sums, which counts in steps of 2^-30 of it."""
    rounds: Annotated[int, Range(0, 10_000)] = omitted(0)
    """The rounds that ``epsilon`` covers, in a region's job, which has no end of its own; 0: the job's."""
    group_column: Annotated[str, AtMost(200)] = omitted("")
    """With ``record`` and ``shard``: all rows with one value in this column are protected together (``PersonJob``)."""

    @property
    def is_dp_sgd(self) -> bool:
        """Whether the trainer clips and adds the noise, so that the job's code must be trusted."""
        return bool(self.epsilon) and self.unit == "record"

    @property
    def is_enforced(self) -> bool:
        """Whether the gate clips and adds the noise, whatever the job's code does."""
        return bool(self.epsilon) and self.unit != "record"

    @property
    def parts(self) -> int:
        """How many changes the gate clips for each update."""
        return self.shards if self.unit == "shard" else 1


NO_PRIVACY = Privacy()
ROUNDS_MAX = 10_000
"""Rounds of a job, in all its cycles together; each leaves a row at every site."""


class Repeat(Struct):
    """When a standing job trains again (``agent.logic.federation.rounds.new_rows``)."""

    labels_new: Counter
    """New rows that the sites must have together."""
    hours_min: Annotated[float, Range(0.0, 87_600.0)]
    """The shortest rest between two cycles."""
    cycles_max: Annotated[int, Range(1, ROUNDS_MAX)]


CONTRACT_BYTES_MAX = 16 << 10
"""Half of a document that every release reads."""
CAUSAL_LM = "causal-lm"
"""``Job.recipe`` of the recipe for language models, which travels as the job's code."""
SHARED_PREFIX = "shared:"
"""Begins a job's ``dataset`` if that is a shared one. No site's own dataset can have such a name."""


PASSES_MAX = 1000


class JobLength(Struct):
    """After how many rounds, and how many passes over its shared dataset, a job ends; 0: not said."""

    rounds: Annotated[int, Range(0, ROUNDS_MAX)] = 0
    passes: Annotated[int, Range(0, PASSES_MAX)] = 0

    def longest(self, other: "JobLength") -> "JobLength":
        """Return the larger of each number."""
        return JobLength(max(self.rounds, other.rounds), max(self.passes, other.passes))


NO_EXTENSION = JobLength()


class Job(Body):
    """One federated training job, with a fixed committee."""

    id: Annotated[JobId, AtMost(80)]
    """``name-xxxxxxxx``: 8 hex digits of the hash of a nonce and the rest, so it is never
    reused."""
    recipe: Name
    """A built-in recipe: model, loss, local training and evaluation."""
    dataset: Annotated[str, AtMost(len(SHARED_PREFIX) + NAME_CHARS_MAX)]
    """Name that each site's operator gives to local data, or ``shared:NAME``."""
    committee: Annotated[tuple[Site, ...], AtMost(5)]
    rounds: Annotated[int, Range(1, 10_000)]
    epochs: Annotated[int, Range(1, 1000)]
    """Local epochs per round."""
    batch: Annotated[int, Range(1, 65_536)]
    learning_rate: Annotated[float, Range(1e-9, 100.0)]
    seed: Counter
    sites_min: Annotated[int, Range(1, 10_000)]
    """Fewest updates in a round."""
    round_timeout_s: Annotated[float, Range(1.0, 86_400.0)]
    publish: Name
    """Name of the published model; empty = do not publish."""
    residency: Jurisdictions
    """Jurisdictions in which parameters and updates may be stored; empty = anywhere."""
    deploy_sites: SiteNames = ()
    """Sites that serve the published model; empty = all allowed by ``residency``."""
    is_cancelled: bool = False
    is_float_mean: bool = omitted(False)
    """Average updates in float32, in the order of their digests, instead of exactly in integers."""
    staleness_max: Annotated[int, Range(0, 64)] = omitted(0)
    """A late update still counts, with less weight, up to this many rounds later."""
    outer: OuterOptimizer = omitted("none")
    """Optimizer that the aggregator applies to a round's mean step; see
    ``agent.workers.aggregation.rules``."""
    outer_rate: Annotated[float, Range(1e-9, 100.0)] = omitted(1.0)
    outer_momentum: Annotated[float, Range(0.0, 0.99999)] = omitted(0.9)
    outer_second: Annotated[float, Range(0.0, 0.99999)] = omitted(0.99)
    """Decay of the mean squared step (adam, yogi)."""
    outer_floor: Annotated[float, Range(1e-9, 1.0)] = omitted(1e-3)
    """Added to its square root; tau in Reddi et al. 2021."""
    regions: Annotated[tuple[Region, ...], AtMost(64)] = omitted(())
    """``sites_min`` counts each region as one; other sites take part on their own."""
    region_sites_min: Annotated[int, Range(1, 10_000)] = omitted(1)
    """Fewest updates in a region's round."""
    local_rounds_max: Annotated[int, Range(0, 1000)] = omitted(0)
    """Rounds that a region may continue while it is cut off; its result counts as a late update."""
    ranges: Annotated[int, Range(1, RANGES_MAX)] = omitted(1)
    """Number of sites that compute a round's mean together, each for a part of the parameters."""
    correction: Correction = omitted("none")
    """Correction for differences between the sites' data; see ``agent.workers.training.scaffold``."""
    is_paused: bool = omitted(False)
    """Stop training until a newer document says otherwise."""
    begin_by_s: Counter = omitted(0)
    """Unix time at which the job fails if no round was committed; 0: never."""
    end_by_s: Counter = omitted(0)
    """Unix time at which the job fails if it is not over; 0: never."""
    code: OptionalDigest = omitted(b"")
    """Manifest digest of the job's own code (``agent.logic.bundles.code_bundle``); empty: ``recipe`` names
    shipped code."""
    best: Annotated[str, AtMost(33)] = omitted("")
    """The metric that selects the best round; ``-mae``: the lowest. Empty: accuracy, or else the lowest loss or mse."""
    proximal: Annotated[float, Range(0.0, 100.0)] = omitted(0.0)
    """FedProx: how strongly local training is drawn to the round's parameters; 0: not at all."""
    round_s_max: Annotated[float, Range(0.0, 1e8)] = omitted(0.0)
    """A site whose training takes longer gives up the round, though it makes progress; 0: no limit."""
    base: OptionalDigest = omitted(b"")
    """Manifest digest of a safetensors file with the fixed part of the model; empty: none."""
    precision: Precision = omitted("float32")
    """Type in which the default training computes where that is safe; parameters stay as they are."""
    wheels: OptionalDigest = omitted(b"")
    """Manifest digest of the packages that the code brings (``agent.logic.bundles.locked_wheels``); empty: none."""
    has_seed_zero: bool = omitted(False)
    """The job file sets ``seed`` to 0, which otherwise means that it sets none."""
    sites_per_round: Annotated[int, Range(0, 10_000)] = omitted(0)
    """Sites that are sampled for each round (``agent.logic.federation.rounds.sampling``); 0: all that can train.

    Older sites train in every round, and as aggregators count every site.
    """
    origin: OptionalDigest = omitted(b"")
    """The site where the job was submitted, which has ``code``, ``base`` and ``wheels``.

    Empty if the job has no such files, or was submitted with an older release.
    """
    publish_as: Name = omitted("")
    """The kind of the published model (``wire/model_kinds.py``); empty: ONNX.

    Older sites refuse its file, which is a joined one (``drivers/model_files/joined_files.py``), and forward its
    requests.
    """
    patience: Annotated[int, Range(0, 10_000)] = omitted(0)
    """Stop after so many rounds that are no better than the best, which is then the result
    (``agent.logic.federation.rounds.early_stopping``); 0: never. For this field and the next ones see
    ``CodeBundle.controls_rounds``."""
    evaluate_only: bool = omitted(False)
    """Its only round evaluates the first parameters, and no site trains."""
    start: OptionalDigest = omitted(b"")
    """Manifest digest of a safetensors file with the first parameters; empty: they are random."""
    start_job: Annotated[str, AtMost(80)] = omitted("")
    """For display: the job whose result that file is."""
    privacy: Privacy = omitted(NO_PRIVACY)
    """For this field and the next four see ``is_protected``."""
    robust_rule: Literal["", RobustRule] = omitted("")
    """The job file's ``rule``; empty: the mean."""
    bad_sites_max: Annotated[int, Range(0, 4_999)] = omitted(0)
    """Bad updates that ``robust_rule`` withstands; 0: a third of a round's."""
    update_bits: Literal[32, 8, 4] = omitted(32)
    """Bits of each value in a site's update."""
    trees: Trees | None = omitted(None)
    """The settings of the recipe ``trees``."""
    submitted_ms: Counter = omitted(0)
    """With secure sums, epsilon or ``publish``: Unix time of the submission, which pausing keeps; 0: not known."""
    repeat: Repeat | None = omitted(None)
    """Makes it a standing job, for which ``rounds`` and ``privacy.epsilon`` are those of one cycle."""
    contract: Annotated[str, AtMost(CONTRACT_BYTES_MAX)] = omitted("")
    """What the model inherits from the served version (``agent.logic.serving.inheritance``);
    see ``Capability.CONTRACTS``."""
    publish_if_worse: bool = omitted(False)
    """No metric holds the model back (``agent.logic.federation.rounds.publication_check``), as at older aggregators."""
    is_start_altered: bool = omitted(False)
    """With this job's base or code, ``start`` may give other answers than it did in ``start_job``."""
    shared_data: OptionalDigest = omitted(b"")
    """Manifest digest of the index of the shared dataset. For this field and the next three see ``is_split``."""
    round_steps: Annotated[int, Range(0, 10**7)] = omitted(0)
    """Steps that each site trains in a round; 0: ``round_seconds`` or ``epochs`` decides."""
    round_seconds: Annotated[float, Range(0.0, 86_400.0)] = omitted(0.0)
    """For how long each site trains in a round; 0: ``round_steps`` or ``epochs`` decides."""
    passes: Annotated[int, Range(0, PASSES_MAX)] = omitted(0)
    """The job ends after so many passes over its shared dataset, or after ``rounds``; 0: only after ``rounds``."""
    extension: JobLength = omitted(NO_EXTENSION)
    """The totals that ``atoll job extend`` asks for (``agent.logic.federation.job_extension``); they are no terms."""
    ties_once: bool = omitted(False)
    """The first parameters have a tied weight once, and all later ones follow them. Older trainers refuse those."""
    takes_run: bool = omitted(False)
    """Its code's ``train`` takes ``run``, which older sites cannot give it."""
    result_bits: Literal[32, 8, 4] = omitted(32)
    """Bits of each value in a round's mean change; see ``has_small_results``."""
    overlap: Annotated[float, Range(0.0, OVERLAP_MAX)] = omitted(0.0)
    """The share of its next round that a site may train before it has the result of the last one."""
    exchange_note: Annotated[str, AtMost(EXCHANGE_NOTE_BYTES_MAX)] = omitted("")
    """For display: the keys that its recipe has chosen, and in further lines the figures that led to them."""
    cuts_quantized_updates: bool = omitted(False)
    """Its file has ``update_bits`` and ``ranges``, which older sites cannot combine.

    It is not derived from those two, because earlier releases pack and store a document with both as ``ProtectedJob``.
    """
    publish_base: Annotated[str, AtMost(2 * NAME_CHARS_MAX + 1)] = omitted("")
    """``NAME:VERSION`` of the model for which it publishes its LoRA adapter; empty: it publishes a whole model."""
    labels_results: bool = omitted(False)
    """The files of its result carry its residency. Those of earlier jobs stay the same to the bit."""
    refuses_rounding: bool = omitted(False)
    """It checks its shared dataset's samples for long numbers. Jobs of release 0.6 go on with rounded ones."""

    @property
    def result_label(self) -> tuple[str, ...]:
        """The residency that the files of its result carry; empty: none."""
        return self.residency if self.labels_results else ()

    @property
    def shared_name(self) -> str:
        """The name of its shared dataset; empty if each site trains on its own data."""
        return self.dataset.removeprefix(SHARED_PREFIX) if self.dataset.startswith(SHARED_PREFIX) else ""

    @property
    def leases_samples(self) -> bool:
        """Whether its sites train on samples of a shared dataset, which the aggregator leases to them."""
        return bool(self.shared_data) and not self.evaluate_only

    @property
    def is_split(self) -> bool:
        """Whether it has a shared dataset, a length of rounds, ``run`` or a way to exchange that older sites lack.

        They must not read it (``SplitJob``).
        """
        has_length = self.round_steps or self.round_seconds or self.passes
        has_new_exchange = self.has_small_results or self.overlap or self.cuts_quantized_updates
        has_new_exchange = has_new_exchange or self.ranges > OLDER_RANGES_MAX
        return bool(self.shared_name or self.shared_data or has_length or self.takes_run or has_new_exchange)

    @property
    def travels_as_split(self) -> bool:
        """Whether it is packed as a ``SplitJob``. Older sites would take its adapter for an ONNX model."""
        return self.is_split or bool(self.publish_base)

    @property
    def may_tie_once(self) -> bool:
        """The ``ties_once`` of a new job.

        Older sites cannot train such a job, and one may join at any time: so it must be a job that they never take part
        in. Clipping, noise and the robust rules measure the whole update, so their results would change.
        """
        measures_update = self.privacy.epsilon or self.privacy.secure_sum or self.robust_rule
        return bool(self.code) and self.is_split and not measures_update

    @property
    def has_small_results(self) -> bool:
        """Whether only a round's quantized mean change travels, from which each site computes the parameters."""
        return self.result_bits != UPDATE_BITS[0]

    @property
    def is_causal_lm(self) -> bool:
        """Whether its ``code`` is the recipe ``causal-lm``."""
        return self.recipe == CAUSAL_LM

    @property
    def optional_recipe(self) -> str:
        """The recipe whose settings it has, which a feature brings; empty: it trains a PyTorch model."""
        return TREES if self.trees else ""

    @property
    def is_protected(self) -> bool:
        """Whether it has keys that older sites would ignore, so that they must not read it (``ProtectedJob``)."""
        has_own_rule = bool(self.robust_rule or self.trees)
        return self.privacy != NO_PRIVACY or has_own_rule or self.is_quantized

    @property
    def is_quantized(self) -> bool:
        """Whether the sites' updates have fewer bits than float32 (``agent.workers.aggregation.quantized_updates``)."""
        return self.update_bits != UPDATE_BITS[0]

    @property
    def coverage_by(self) -> str:
        """The metric that shows whether a round's evaluation lacks sites; empty if each has other sites by design."""
        return "" if self.sites_per_round else "sites" if self.privacy.epsilon else "holdout"  # rows have noise

    @property
    def is_masked(self) -> bool:
        """Whether its rounds are secure sums. With regions, those of each region are, and the job sees their means."""
        return self.privacy.secure_sum and not self.regions

    @property
    def rule(self) -> str:
        """The file of ``agent.workers.aggregation.rules`` that combines a round's updates."""
        return self.robust_rule or ("float_mean" if self.is_float_mean else "mean")


class ProtectedJob(Struct):
    """How a ``Job`` that ``is_protected`` is packed.

    Older sites would ignore its fields and send plain updates. They cannot decode this form, not even as an
    ``UnknownDocument``, so they neither train, vote nor aggregate. Only sites with ``Capability.PRIVACY`` are sent it.
    """

    job: Job


class ContinuousJob(Struct):
    """How a ``Job`` with ``repeat`` is packed, for the reasons of ``ProtectedJob`` (``Capability.STANDING_JOBS``)."""

    job: Job


class ContinuousTrees(Struct):
    """As ``ContinuousJob``, for trees: older sites would not begin each cycle with a new forest."""

    job: Job


class PersonJob(Struct):
    """As ``ProtectedJob``, for any job with ``Privacy.group_column``: older sites would protect only single rows."""

    job: Job


class SplitJob(Struct):
    """As ``ProtectedJob``, for any job that ``travels_as_split`` (``Capability.SPLITS_JOBS``)."""

    job: Job


class Policy(Body):
    """Restricts where requests may be answered, in addition to residency labels.

    It applies to a request that matches all non-empty lists. A new kind of restriction needs a new
    kind of document, or older sites would apply the policy without it.
    """

    kind: Literal["policy"]
    name: Name
    answer_in: Jurisdictions
    """Allowed jurisdictions or groups; empty = anywhere."""
    models: Annotated[tuple[Pattern, ...], AtMost(64)] = ()
    """Patterns of model names; empty = every model."""
    origins: Jurisdictions = ()
    """Jurisdictions of the site that received the request; empty = anywhere."""
    applications: Annotated[tuple[Pattern, ...], AtMost(64)] = ()
    """Patterns of application names, as in their tokens (``local``: no token); empty = every
    application."""
    needs_label: bool = False
    """Refuse requests without ``Atoll-Residency``."""
    is_active: bool = True
    """False withdraws it; documents are never deleted."""


class Scope(Body):
    """What an application may do at all sites, and the tokens that prove who it is.

    See ``serving/token_authentication.py``.
    """

    kind: Literal["scope"]
    name: Name
    """The application's name."""
    tokens: Annotated[tuple[Annotated[bytes, Length(32)], ...], AtMost(4)]
    """SHA-256 of each token; two while one replaces the other."""
    scopes: Annotated[tuple[Annotated[str, AtMost(70)], ...], AtMost(64)]
    expires_at_s: Counter = 0
    """Unix time; 0: never."""
    jurisdictions: Jurisdictions = ()
    """Valid only at sites there (jurisdictions or groups); empty = anywhere."""
    is_active: bool = True
    """False revokes all tokens; documents are never deleted."""


class Submitter(Body):
    """A person whose key may sign training jobs only (``identity/submitters.py``)."""

    kind: Literal["submitter"]
    name: Name
    key: Annotated[bytes, Length(32)]
    """Raw Ed25519 public key."""
    is_active: bool = True
    """False withdraws the permission; documents are never deleted."""


class Reviewer(Body):
    """A person whose key may sign reviews only (``identity/reviews.py``)."""

    kind: Literal["reviewer"]
    name: Name
    """The key's id in hex, so that the document of a removed key is never replaced by that of another."""
    key: Annotated[bytes, Length(32)]
    """Raw Ed25519 public key."""
    owner: Name
    """For display; each site has its own name for the key."""
    is_active: bool = True
    """False: its reviews count nowhere, except those of ``kept``."""
    kept: Annotated[tuple[BlobDigest, ...], AtMost(REVIEWS_MAX)] = omitted(())
    """The code whose reviews still count after the key's removal. Older sites count none."""


class Review(Body):
    """One key's approval of one digest of code, signed with that key."""

    kind: Literal["review"]
    name: Name
    """SHA-256 of ``code`` and ``key`` in hex."""
    code: BlobDigest
    key: Annotated[bytes, Length(32)]
    """Raw Ed25519 public key."""
    is_approved: bool
    """False withdraws it; the document is kept for ever, so that the approval cannot be replayed."""


class Build(Struct):
    """The agent's package for one type of machine (``drivers/system/release_archive.py``)."""

    machine: Annotated[str, AtMost(16)]
    """As ``uname --machine`` prints it."""
    manifest: BlobDigest
    bytes: Counter


class Release(Body):
    """A version of the agent that sites install by themselves (``upgrades/release_rollout.py``)."""

    kind: Literal["release"]
    name: Name
    """The program: ``atoll``."""
    version: Name
    builds: Annotated[tuple[Build, ...], AtMost(8)]
    sites: SiteNames
    """Names of the sites that take it; empty = all."""
    rollout: Rollout
    source: OptionalDigest = b""
    """The site that has the packages first."""
    is_withdrawn: bool = False
    """Sites that have it go back to the version before."""


HEALTHY_S = 300.0
"""As long as a site has to become healthy after an upgrade."""
PRIORITY_MAX = 1000


class FleetSettings(Body):
    """Settings for each site that matches all non-empty lists (the feature ``fleet_settings``).

    A new way to select sites needs a new kind of document, or older sites would apply the settings without it.
    """

    kind: Literal["settings"]
    name: Name
    values: Annotated[str, AtMost(SETTINGS_CHARS_MAX)]
    """JSON with the sections and keys of ``atoll.toml``.

    A site refuses the document if it does not know one of them.
    """
    rollout: Rollout
    sites: SiteNames = ()
    regions: Annotated[tuple[Name, ...], AtMost(64)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], AtMost(3)] = ()
    jurisdictions: Jurisdictions = ()
    labels: Annotated[tuple[Name, ...], AtMost(64)] = ()
    """Labels in a site's file, or roles in its certificate."""
    priority: Annotated[int, Range(-PRIORITY_MAX, PRIORITY_MAX)] = 0
    """Of two documents that set one key, the higher wins."""
    healthy_s: Annotated[float, Range(1.0, WAIT_S_MAX)] = HEALTHY_S
    """For how long in total a site that tries the settings may be cut off or unhealthy before it takes them back."""
    is_active: bool = True
    """False withdraws them, also in waves; documents are never deleted."""
    replaces_unproven: bool = omitted(False, compare=False)
    """The settings before these had failed, or waited for a measurement (``catalog/rollout_history.py``)."""


class EnrolmentKey(Body):
    """The terms on which machines that hold one key become sites (``identity/enrolment``)."""

    kind: Literal["enrolment"]
    name: Name
    public_key: Identifier
    """Raw Ed25519; the machines hold the private half."""
    names: Pattern
    """The form of their names."""
    region: Name
    tier: Literal["edge", "regional", "core"]
    jurisdiction: Name
    roles: Annotated[tuple[Name, ...], AtMost(8)]
    limit: Annotated[int, Range(1, MEMBERS_MAX)]
    """Machines that may be admitted with it, those that have left since included."""
    expires_at_s: Annotated[int, Range(0, 2**37)]
    """Unix time."""
    accepts_all: bool = False
    """No machine waits for an admin."""
    life_s: Annotated[int, Range(0, 14 * 86_400)] = 0
    """Lifetime of their certificates; 0: the longest."""
    is_active: bool = True
    """False revokes it; documents are never deleted."""
    addresses: Annotated[tuple[tuple[Annotated[str, AtMost(253)], Port], ...], AtMost(8)] = omitted(())
    """The hosts and ports in the machines' half; empty if an older version wrote the document."""


class UnknownDocument(Body):
    """A document of a kind that only newer versions know; it is kept and passed on."""

    kind: Annotated[str, AtMost(KIND_CHARS_MAX)]
    name: Name


class Stamp(Struct, order=True):
    """Hybrid logical clock reading: milliseconds of Unix time, then a counter."""

    wall_ms: Counter
    count: Annotated[int, Range(0, 2**31 - 1)]


class Document(Struct):
    """A signed document. The signature covers ``pack(Unsigned(stamp, author, body))``."""

    stamp: Stamp
    author: Identifier
    """SHA-256 of the public key (SPKI) of an admin, the root, a ``Submitter``, ``Reviewer`` or ``Publisher``."""
    body: Annotated[bytes, AtMost(DOCUMENT_BYTES_MAX)]
    """``BODIES.pack(...)``."""
    signature: Annotated[bytes, Length(64)] = field(default=b"")


class Unsigned(Struct):
    """The signed part of a document."""

    stamp: Stamp
    author: Identifier
    body: Annotated[bytes, AtMost(DOCUMENT_BYTES_MAX)]


RELEASE: Literal["release"] = "release"
"""The kind that only ``atoll upgrade`` writes."""
ENROLMENT: Literal["enrolment"] = "enrolment"
"""The kind that only ``atoll enrol key`` writes."""


class Key(Struct):
    """Identifies a document; of two with the same key only the newer one counts."""

    kind: Annotated[str, AtMost(KIND_CHARS_MAX)]
    """The name of a ``DocumentKind``, or of a kind of a newer version."""
    name: Annotated[str, AtMost(160)]
    """See ``DocumentKind.key``."""


def is_long(document: Document, body: Body) -> bool:
    """Whether only sites with ``Capability.LONG_LISTS`` can read a document."""
    names = body.sites if isinstance(body, Deployment | Release) else ()
    names = body.deploy_sites if isinstance(body, Job) else names
    return len(names) > OLDER_SITES_MAX or len(document.body) > OLDER_DOCUMENT_BYTES_MAX
