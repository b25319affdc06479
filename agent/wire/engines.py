"""The engines: programs of other projects that a site starts to serve a language model."""

from collections.abc import Iterable
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Feature


class EngineKind(Struct, kw_only=True):
    """One row of ``ENGINES``."""

    name: str
    """As in ``--engine`` and in the site's settings."""
    label: str
    """Its own name, for messages."""
    feature: Feature
    """The bit with which a site announces that it has the program."""
    takes_adapters: bool = False
    needs_gpu: bool = False
    """It does not run on a CPU."""
    tested_version: str = ""
    """The release of its Python package that the tests run and the manual installs; empty if none is fixed."""


LLAMA_SERVER: Final = EngineKind(
    name="llama-server", label="llama-server", feature=Feature.LLAMA_SERVER, takes_adapters=True
)
VLLM: Final = EngineKind(
    name="vllm", label="vLLM", feature=Feature.VLLM, takes_adapters=True, needs_gpu=True, tested_version="0.36.0"
)
SGLANG: Final = EngineKind(
    name="sglang", label="SGLang", feature=Feature.SGLANG, takes_adapters=True, needs_gpu=True, tested_version="1.0.2"
)
TRANSFORMERS_SERVE: Final = EngineKind(
    name="transformers", label="transformers serve", feature=Feature.TRANSFORMERS_SERVE
)
ENGINES: Final = {engine.name: engine for engine in (LLAMA_SERVER, VLLM, SGLANG, TRANSFORMERS_SERVE)}
TELLS_QUEUE: Final = "reports its queue"
"""In a model's log once the site has seen requests in the engine's metrics. ``atoll doctor --gpu`` looks for it."""


def announce_engines(names: Iterable[str]) -> int:
    """Return the bits of ``SiteRecord.features`` for a site with these engines."""
    return sum(ENGINES[name].feature for name in names)
