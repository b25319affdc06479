"""The options that a publisher may give an engine. The push checks them, and so does each site.

They have the names of the engine's own flags. None of them names a file, a program, an address or code.

Source: the argument parsers of both engines, in the versions of ``agent.wire.engines``.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from agent.foundation.errors import UsageError
from agent.wire.engines import ENGINES, SGLANG, TRANSFORMERS_SERVE, VLLM


class Values(NamedTuple):
    """What an option takes."""

    pattern: str
    meaning: str


NUMBER: Final = Values(r"[1-9]\d{0,8}", "a whole number above 0")
SHARE: Final = Values(r"0\.\d{0,3}[1-9]0{0,3}", "a number between 0 and 1, such as 0.4")
WORD: Final = Values(r"[a-z][a-z0-9_-]{0,39}", "a name that the engine knows")
SWITCH: Final = Values("", "no value")

OPTIONS: Final[Mapping[str, Mapping[str, Values]]] = {
    VLLM.name: {
        "max-model-len": NUMBER,
        "tensor-parallel-size": NUMBER,
        "gpu-memory-utilization": SHARE,
        "dtype": WORD,
        "quantization": WORD,
        "kv-cache-dtype": WORD,
        "tool-call-parser": WORD,
        "enable-auto-tool-choice": SWITCH,
        "reasoning-parser": WORD,
        "tokenizer-mode": WORD,
        "config-format": Values("auto|hf|mistral", "auto, hf or mistral"),
        "load-format": Values("safetensors|mistral", "safetensors or mistral"),
        "generation-config": Values("auto|vllm", "auto or vllm"),
        "chat-template-content-format": Values("auto|string|openai", "auto, string or openai"),
        "model-impl": Values("auto|vllm|transformers", "auto, vllm or transformers"),
        "max-num-batched-tokens": NUMBER,
        "max-num-seqs": NUMBER,
        "spec-method": Values("ngram|mtp", "ngram or mtp; only a site's operator can name a draft model"),
        "spec-tokens": NUMBER,
        "enable-expert-parallel": SWITCH,
        "enforce-eager": SWITCH,
        "language-model-only": SWITCH,
        "no-enable-prefix-caching": SWITCH,
    },
    SGLANG.name: {
        "context-length": NUMBER,
        "tp-size": NUMBER,
        "mem-fraction-static": SHARE,
        "dtype": WORD,
        "quantization": WORD,
        "kv-cache-dtype": WORD,
        "tool-call-parser": WORD,
        "reasoning-parser": WORD,
        "tokenizer-mode": WORD,
        "sampling-defaults": Values("model|openai", "model or openai"),
        "model-impl": Values("auto|sglang|transformers", "auto, sglang or transformers"),
        "ep-size": NUMBER,
        "cuda-graph-backend-decode": Values("full|breakable|disabled", "full, breakable or disabled"),
        "cuda-graph-backend-prefill": Values("full|breakable|disabled", "full, breakable or disabled"),
        "disable-radix-cache": SWITCH,
        "max-running-requests": NUMBER,
        "speculative-algorithm": Values("NGRAM|NEXTN", "NGRAM or NEXTN; only a site's operator can name a draft model"),
        "speculative-num-draft-tokens": NUMBER,
        "speculative-num-steps": NUMBER,
        "speculative-eagle-topk": NUMBER,
    },
    TRANSFORMERS_SERVE.name: {
        "max-model-len": NUMBER,
        "dtype": Values("auto|float32|float16|bfloat16", "auto, float32, float16 or bfloat16"),
        "reasoning": Values("auto|on|off", "auto, on or off"),
        "continuous-batching": SWITCH,
    },
}
CONTEXT: Final = ("max-model-len", "context-length")
GPU_COUNT: Final = ("tensor-parallel-size", "tp-size")
GPU_SHARE: Final = ("gpu-memory-utilization", "mem-fraction-static")
REQUESTS: Final = ("max-num-seqs", "max-running-requests")
"""The options that go into ``GpuNeeds``. The site gives the last three itself, as it has placed the model."""
SPECULATION: Final = ("spec-method", "speculative-algorithm")
DRAFT_TOKENS: Final = ("spec-tokens", "speculative-num-draft-tokens")
MTP_METHODS: Final = ("mtp", "NEXTN")
"""These draft with the model's own layers for multi-token prediction."""
_NEEDED_BY: Final = {
    "spec-method": ("spec-tokens",),
    "spec-tokens": ("spec-method",),
    "speculative-num-draft-tokens": ("speculative-algorithm",),
    "speculative-num-steps": ("speculative-eagle-topk", "speculative-num-draft-tokens"),
    "speculative-eagle-topk": ("speculative-num-steps",),
}
"""Without these others, the engine would ignore an option, or fail at its start."""


def check_options(engine: str, options: Mapping[str, str]) -> None:
    """Raise ``UsageError`` unless a publisher may set these options. A switch has an empty value."""
    allowed = OPTIONS[engine]
    for name, value in options.items():
        if name not in allowed:
            raise UsageError(
                f"a push cannot set {name!r:.80} for {ENGINES[engine].label}",
                why=f"it can set {', '.join(sorted(allowed))}",
                mend=f"a site's operator can add any flag to options in [engines.{engine}]",
            )
        if not re.fullmatch(allowed[name].pattern, value, re.ASCII):
            raise UsageError(f"{name} is {value!r:.80}", why=f"it takes {allowed[name].meaning}")
        if missing := [other for other in _NEEDED_BY.get(name, ()) if other not in options]:
            raise UsageError(f"{name} needs {' and '.join(missing)}", mend="give each with --engine-option")


def find_option(options: Mapping[str, str], names: tuple[str, ...]) -> str:
    """Return the value of the option that engines know under these names; empty if it is not given."""
    return next((options[name] for name in names if name in options), "")


def list_flags(options: Mapping[str, str]) -> list[str]:
    """Return checked options as arguments, without those that the site gives itself."""
    given = {name: value for name, value in options.items() if name not in (*GPU_COUNT, *GPU_SHARE, *REQUESTS)}
    return [word for name, value in sorted(given.items()) for word in (f"--{name}", value) if word]
