"""The kinds of models, and what each means for publishing, loading and routing.

Code asks a kind for the decision that it needs, and never compares kinds, so a new row works everywhere.
"""

from dataclasses import replace
from typing import Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.engines import LLAMA_SERVER, SGLANG, TRANSFORMERS_SERVE, VLLM

HUGE_PAGES: Final = "glibc.malloc.hugetlb=1"
"""Puts the weights of a language model, which are read for each token, into huge pages: tokens come 7 % sooner."""


class ModelKind(Struct, kw_only=True):
    """One row of ``KINDS``."""

    name: str
    """Shown in the web UI and in the names of its processes."""
    mark: str = ""
    """``@`` and the name, stored as ``ModelVersion.upstream``; empty for the four kinds that other fields identify.

    A release that does not know the kind takes the mark for an upstream that it lacks: such a site does not fetch the
    model, and forwards its requests.
    """
    is_attached: bool = False
    """The version is served where and while another version of its model is, and never answers in that one's place."""

    # --- its worker ---
    worker: str = ""
    """Module that runs it; empty if a feature names that in ``models`` of its manifest."""
    settings: Literal["onnx", "code", "language", "pipeline", "upstream", "engine"]
    """The message of ``wire/worker_settings.py`` that the worker starts with."""
    is_shared: bool = False
    """All its models run in the same workers; otherwise each has processes of its own."""
    is_concurrent: bool = False
    """Whether one process answers several requests at once.

    Otherwise a model has several processes, and a process that overruns a deadline is killed.
    """
    tries_gpu: bool = False
    """A process of its own is given a GPU, until it crashes while it loads the model there."""
    spans_gpus: bool = False
    """That process sees all GPUs, and may divide the model among them."""
    keeps_trying: bool = False
    """A process that cannot serve the model yet keeps running, and reports when it can."""
    tunables: str = ""
    """Settings of the C library."""

    # --- its checks ---
    needs_approval: bool = False
    """Its files are a code bundle and the wheels for it.

    They run only with the operator's approval, in a complete sandbox.
    """
    runs_library: bool = False
    """A library runs its fitted model. So its bundle may have no code, and then only its wheels need approval."""
    needs_torch: bool = False
    """Only sites that have PyTorch serve it, with a single process unless the operator sets a number."""
    packages: tuple[str, ...] = ()
    """Only sites with these packages serve it. A version names further ones after its mark: ``@NAME/av,timm``."""
    needs_upstream: bool = False
    """Only sites that have its server among their ``[upstreams]`` serve it."""
    engine: str = ""
    """The program that a site starts for it, a key of ``ENGINES``. Only sites that have the program serve it."""
    is_adapter: bool = False
    """It has no worker: the engine of ``ModelVersion.base`` applies it. So only sites with that model serve it."""
    takes_golden: bool = True
    """It can be held to a golden question."""

    # --- its requests ---
    streams: bool = False
    """An answer may come in pieces and take minutes, so it is forwarded on a connection of its own."""
    calls_models: bool = False
    """It may call any other model, so a stream that needs it may need them all."""
    takes_text: bool = False
    """Requests are those of OpenAI's API: they are routed by their tokens, and have ``text_max_s`` to finish."""
    passes_through: bool = False
    """A model server answers, which gets all parameters of a request and judges them itself."""
    may_transcribe: bool = False
    """It is listed in ``/v1/models`` if its signature is that of speech to text."""
    hears_long: bool = False
    """With a signature for speech to text, a recording that is sent to ``ask`` gets ``text_max_s`` to finish.

    Below ``/v1``, every model gets that time.
    """

    @property
    def needs_sandbox(self) -> bool:
        """Whether it runs only in a complete sandbox: it is code, or settings that other packages act on."""
        return self.needs_approval or bool(self.packages)


ONNX: Final = ModelKind(name="onnx", worker="agent.workers.onnx.model_worker", settings="onnx", is_shared=True)
CODE: Final = ModelKind(
    name="code",
    worker="agent.workers.python_models.python_model_worker",
    settings="code",
    needs_approval=True,
    streams=True,
    calls_models=True,
    may_transcribe=True,
)
LANGUAGE: Final = ModelKind(
    name="language",
    settings="language",
    is_concurrent=True,
    tries_gpu=True,
    tunables=HUGE_PAGES,
    streams=True,
    takes_text=True,
)
UPSTREAM: Final = ModelKind(
    name="upstream",
    settings="upstream",
    is_concurrent=True,
    keeps_trying=True,
    needs_upstream=True,
    takes_golden=False,
    streams=True,
    takes_text=True,
    passes_through=True,
)
GGUF: Final = ModelKind(
    name="gguf",
    mark="@gguf",
    settings="engine",
    is_concurrent=True,
    tries_gpu=True,
    spans_gpus=True,
    keeps_trying=True,
    engine=LLAMA_SERVER.name,
    takes_golden=False,
    streams=True,
    takes_text=True,
    passes_through=True,
)
FOLDER_KINDS: Final = {
    engine.name: replace(GGUF, name=name, mark=f"@{name}", spans_gpus=False, engine=engine.name)
    for engine, name in ((VLLM, "vllm"), (SGLANG, "sglang"), (TRANSFORMERS_SERVE, "transformers-serve"))
}
"""Hugging Face folders, by the engine that serves them."""
ADAPTER: Final = ModelKind(
    name="adapter",
    mark="@adapter",
    settings="engine",
    is_concurrent=True,
    keeps_trying=True,
    is_adapter=True,
    takes_golden=False,
    streams=True,
    takes_text=True,
    passes_through=True,
)
"""A LoRA adapter."""
PIPELINE: Final = ModelKind(
    name="pipeline",
    mark="@pipeline",
    settings="pipeline",
    is_concurrent=True,
    tries_gpu=True,
    streams=True,
    may_transcribe=True,
    hears_long=True,
)
TRANSFORMERS: Final = replace(
    PIPELINE, name="transformers", mark="@transformers", packages=("torch", "transformers", "pillow")
)
MODEL_PACKAGES: Final = (*TRANSFORMERS.packages, "av", "pandas", "timm", "torchvision")
"""All that a version can ask for."""
LOAD: Final = ModelKind(
    name="load",
    mark="@load",
    is_attached=True,
    worker="agent.workers.job_load.load_worker",
    settings="code",
    needs_approval=True,
    needs_torch=True,
    takes_golden=False,
    streams=True,
)
"""A job's code, beside the model that it has published (``site/models/trained_versions.py``)."""
LIBRARY: Final = ModelKind(name="library", mark="@library", settings="code", needs_approval=True, runs_library=True)
"""A model of tables that is not converted."""

KINDS: Final = {
    kind.name: kind
    for kind in (
        ONNX,
        CODE,
        LANGUAGE,
        UPSTREAM,
        GGUF,
        PIPELINE,
        TRANSFORMERS,
        LOAD,
        LIBRARY,
        ADAPTER,
        *FOLDER_KINDS.values(),
    )
}


def stored_kind(*, is_code: bool, is_language: bool, upstream: str) -> ModelKind:
    """Return the kind that these fields of a ``ModelVersion`` stand for."""
    if upstream:
        mark = upstream.partition("/")[0]
        for kind in KINDS.values():  # quicker than a generator, and it runs for each of thousands of adapters
            if kind.mark == mark and mark:
                return kind
        return UPSTREAM
    if is_language:
        return LANGUAGE
    return CODE if is_code else ONNX
