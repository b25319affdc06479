"""The keys of a job file with ``recipe = "causal-lm"``."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Annotated, Any, Final

from agent.foundation.toml_reading import Between, LengthLimit, Problem, keys_of, read_table
from agent.logic.federation.job_spec_split_keys import has_shared_dataset
from agent.logic.federation.job_spec_update_keys import RawKeys

TABLE: Final = "causal_lm"
METRICS: Final = ("loss", "perplexity")
REFUSED: Final = ("share", "classes", "types", "time_column")
"""Keys of a job's own code that this recipe has no use for."""
COLUMN_KEYS: Final = ("text_column", "messages_column", "tokens_column")
PRETRAINING_RATE: Final = 4e-4
"""That of DiLoCo (Douillard et al. 2023), as the outer optimizer is."""
FINE_TUNING_RATE: Final = 2e-5
LORA_RATE: Final = 2e-4
NESTEROV_RATE: Final = 0.7
_OF_LORA: Final = ("lora_alpha", "lora_dropout", "lora_targets")
_TOKENS_MAX: Final = 1 << 24
"""Above the positions of any model."""


@dataclass(frozen=True, slots=True)
class CausalLmTable:
    """``[causal_lm]``."""

    from_scratch: bool = False
    """Begin with random weights, and take only the configuration and the tokenizer from ``base``."""
    config: dict[str, Any] = field(default_factory=dict)
    """Values that replace those of the base's ``config.json``."""
    text_column: str = ""
    messages_column: str = ""
    tokens_column: str = ""
    """At most one of these three. None: the data must have exactly one column with a usual name."""
    tools_column: str = "tools"
    """The tools that each chat may call, if the data have this column; empty: none is read."""
    unusable_share: Annotated[float, Between(0.0, 1.0)] = 0.0
    """The share of the rows that may be skipped for a mistake, or lose the end of their answers."""
    chat_template: str = ""
    """A Jinja file beside the job file, which replaces the tokenizer's template."""
    sequence: Annotated[int, Between(1, _TOKENS_MAX)] | None = None
    """The most tokens that the model sees at once."""
    micro_batch_tokens: Annotated[int, Between(1, _TOKENS_MAX)] | None = None
    """Tokens in a forward pass; None: depends on the device."""
    lora_rank: Annotated[int, Between(0, 4096)] = 0
    """0: all weights are trained."""
    lora_alpha: Annotated[float, Between(1e-3, 1e5)] | None = None
    """None: twice the rank."""
    lora_dropout: Annotated[float, Between(0.0, 0.99)] = 0.0
    lora_targets: Annotated[tuple[str, ...], LengthLimit(256)] = ()
    """Names of the layers that get an adapter; empty: all linear layers but the head."""
    warmup_steps: Annotated[int, Between(0, 10**9)] | None = None
    """None: a twentieth of the job, and at most 1,000."""
    final_rate_share: Annotated[float, Between(0.0, 1.0)] = 0.1
    """The share of ``learning_rate`` to which the rate has decayed at the job's end."""
    weight_decay: Annotated[float, Between(0.0, 10.0)] = 0.1
    gradient_norm_max: Annotated[float, Between(1e-6, 1e9)] = 1.0
    gradient_checkpointing: bool = False
    fsdp: bool = False
    """The processes of a site divide the model and the optimizer's state among them."""
    log_samples: bool = False
    """Print the samples of each step into the job's log."""


def causal_lm_keys(raw: RawKeys) -> dict[str, Any]:
    """Return the keys with the recipe's defaults. Its settings become ``arguments``, which travel with the code."""
    table = _read(raw)[0] or CausalLmTable()
    rate = PRETRAINING_RATE if table.from_scratch else LORA_RATE if table.lora_rank else FINE_TUNING_RATE
    keys = {"learning_rate": rate, "outer": "nesterov", "best": "-loss", **raw}
    if keys["outer"] == "nesterov":
        keys.setdefault("outer_rate", NESTEROV_RATE)
    if keys.get("publish") and not keys.get("publish_base"):
        keys["publish_as"] = "language"
    keys.pop(TABLE, None)
    return keys | {
        "needs": ["transformers>=5.27", "jinja2", *(["peft>=0.22"] if table.lora_rank else [])],
        "share": ["*lora_*" if table.lora_rank else "*"],
        "arguments": asdict(table) | {"precision": raw.get("precision")},
    }


def problems_of_causal_lm(raw: RawKeys) -> Iterator[Problem]:
    """Problems of keys that the recipe needs, or cannot follow."""
    if not raw.get("base"):
        text = 'the recipe needs a model or its configuration, such as base = "hf:HuggingFaceTB/SmolLM2-135M"'
        yield Problem(("recipe",), text)
    if raw.get("best", "-loss") not in [f"-{metric}" for metric in METRICS]:
        yield Problem(("best",), 'best must be "-loss" or "-perplexity": the recipe has no other metric')
    table, problems = _read(raw)
    yield from problems
    if table is not None and raw.get("publish_base") and not table.lora_rank:
        text = f"publish_base needs an adapter, and the job trains all weights; set lora_rank = 16 under [{TABLE}]"
        yield Problem(("publish_base",), text)
    if table is not None:
        yield from (Problem((TABLE, key), f"{TABLE}.{key} {text}") for key, text in _find_misfits(table, raw))


def _read(raw: RawKeys) -> tuple[CausalLmTable | None, list[Problem]]:
    found, problems = read_table(keys_of(_JobFile), _JobFile, {TABLE: raw.get(TABLE, {})})
    return found.causal_lm if found else None, problems


@dataclass(frozen=True, slots=True)
class _JobFile:
    """Gives the problems of the table their place in the file."""

    causal_lm: CausalLmTable


def _find_misfits(table: CausalLmTable, raw: RawKeys) -> Iterator[tuple[str, str]]:
    given: Mapping[str, object] = raw.get(TABLE, {})
    first, *others = [key for key in COLUMN_KEYS if given.get(key)] or [""]
    for key in others:
        yield key, f"does not go with {first}: a job trains on one column"
    if table.lora_rank and table.from_scratch:
        yield "lora_rank", "does not go with from_scratch: LoRA would leave the weights random"
    if table.config and not table.from_scratch:
        yield "config", "needs from_scratch = true: a checkpoint's weights belong to its own configuration"
    for key in _OF_LORA:
        if key in given and not table.lora_rank:
            yield key, "does nothing without lora_rank, e.g. lora_rank = 16"
    if table.log_samples and not has_shared_dataset(raw):
        yield "log_samples", "needs a shared dataset, whose samples have numbers"
    if table.fsdp and raw.get("processes", 1) == 1:
        yield "fsdp", "does nothing without processes, e.g. processes = 8 above the table"
