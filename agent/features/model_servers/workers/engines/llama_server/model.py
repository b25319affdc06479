"""Describes how llama-server is to run a GGUF model.

That is the names of the model's files, the server's settings, and the requests that it takes.

Source: llama.cpp ``tools/server/README.md``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from agent.features.language.logic.encoder_request import (
    PAIR_TRUNCATION_KEYS,
    PROMPT_KEYS,
    TRUNCATION_KEYS,
    read_truncation,
)
from agent.features.language.logic.requested_tools import (
    drop_forbidden_tools,
    fill_empty_arguments,
    offer_only_named_tool,
)
from agent.features.language.logic.text_request import check_begun_json, read_template_options
from agent.features.model_servers.drivers.gguf_header import GgufHeader, read_header, task_of
from agent.foundation.errors import Malformed, UsageError
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK, check_task
from agent.wire.worker_settings import EngineSettings
from agent.workers.image_conversion import converted

PROJECTOR: Final = "projector.gguf"
CONTEXT: Final = "LLAMA_ARG_CTX_SIZE"
CACHE_TOKENS_MIN, CACHE_TOKENS_MAX = 512, 32_768
"""The server takes all memory of its cache at the start, also on a GPU, and some models are trained for a million
tokens.
"""
ENCODER_TOKENS_MAX: Final = 8192
"""An encoder reads a text in one step, whose memory grows with the square of this."""
_IGNORED: Final = ("echo", "dimensions", "return_documents")


@dataclass(frozen=True, slots=True)
class LlamaServerModel:
    """The open files of a model."""

    files: Mapping[str, int]
    """Descriptors by the names under which llama-server finds them; the first part is first."""
    header: GgufHeader
    task: str
    shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """Of the tensors of all parts, in numpy's order."""

    def count_cache_tokens(self, settings: EngineSettings) -> int:
        """Return the size of the cache that the slots share."""
        fitting = max(CACHE_TOKENS_MIN, settings.cache_bytes // max(self.header.token_bytes, 1))
        return min(settings.requests * (self.header.context or CACHE_TOKENS_MAX), fitting, CACHE_TOKENS_MAX)

    def count_spare_mib(self, settings: EngineSettings) -> int:
        """Return what the slots leave of the memory for texts."""
        return max(0, settings.cache_bytes - self.count_cache_tokens(settings) * max(self.header.token_bytes, 1)) >> 20

    def environment(
        self, name: str, folder: str, settings: EngineSettings, *, has_ram_cache: bool = False
    ) -> dict[str, str]:
        """Return the server's settings; ``folder`` has the files.

        They are variables, because the operator's options override these, and an older server ignores those that it
        lacks. ``has_ram_cache``: see ``slots``.
        """
        longest = self.header.context or CACHE_TOKENS_MAX
        tokens = self.count_cache_tokens(settings)
        found: dict[str, object] = {
            "MODEL": f"{folder}/{next(iter(self.files))}",
            "ALIAS": name,
            "JINJA": 1,
            "THREADS": settings.threads,
            "N_PARALLEL": settings.requests,
            "KV_UNIFIED": 1,
            "CTX_SIZE": tokens,
            "CACHE_RAM": self.count_spare_mib(settings) if has_ram_cache else 0,
        }
        if PROJECTOR in self.files:
            found["MMPROJ"] = f"{folder}/{PROJECTOR}"
        if self.task != GENERATE:
            found["EMBEDDINGS" if self.task == EMBED else "RERANKING"] = 1
        if self.task == RERANK or (self.task == EMBED and not self.header.embeds_in_pieces):
            found["BATCH"] = found["UBATCH"] = min(longest, tokens, ENCODER_TOKENS_MAX)
        return {f"LLAMA_ARG_{key}": str(value) for key, value in found.items()}

    def prepare(self, request: dict[str, Any]) -> None:
        """Spell a request as the server reads it, and refuse what the server would ignore or answer with status 500.

        That status would count against the model.

        Raises:
            UsageError: says what is wrong.
        """
        task = request.get("task")
        check_task({"task": task if task in (EMBED, RERANK) else GENERATE}, self.task)
        given = {name: value for name, value in request.items() if value is not None}
        truncation = (*TRUNCATION_KEYS, *PAIR_TRUNCATION_KEYS) if read_truncation(given) else ()
        for name in filter(given.get, (*_IGNORED, *PROMPT_KEYS, *truncation)):
            raise UsageError(
                f"{name} is not supported for this model",
                why="llama-server would ignore it",
                mend="leave it out, or push the model's Hugging Face folder, or its GGUF file with --convert",
            )
        if "reasoning_effort" in given:
            request["chat_template_kwargs"] = read_template_options(given)
        if "repetition_penalty" in given:
            request["repeat_penalty"] = request.pop("repetition_penalty")
        check_begun_json(given)
        drop_forbidden_tools(request)
        fill_empty_arguments(request)
        if offer_only_named_tool(request):
            request["tool_choice"] = "required"  # it takes any object for "auto"
        pictures = [*_pictures(request)]
        urls = [str(image.get("url")) for image in pictures]
        for url in urls:
            if PROJECTOR not in self.files:
                raise UsageError(
                    "this model takes no images", mend="if it has a projector file, push it again with --projector"
                )
            if url.startswith(("http", "file:")):
                raise UsageError(
                    "an image is given by its URL",
                    why="a site fetches nothing for a request",
                    mend="send its content: data:image/png;base64,...",
                )
        for picture, url in zip(pictures, converted(urls), strict=True):
            picture["url"] = url


def read_model(descriptors: Sequence[int]) -> LlamaServerModel:
    """Find out what each file is.

    Raises:
        Malformed: they are not one complete model.
    """
    headers = {descriptor: read_header(descriptor) for descriptor in descriptors}
    parts = {descriptor: header for descriptor, header in headers.items() if not header.is_projector}
    ordered = [*parts.values()]
    places = [(place, len(parts)) for place in range(1, len(parts) + 1)]
    if not parts or [(header.part, header.parts) for header in ordered] != places:
        raise Malformed(
            "the catalog does not name all parts of the model",
            why="a command of Atoll 0.1 drops them when it changes the version",
            mend="push the model again, under a new version",
        )
    files = {f"model-{header.part:05}-of-{len(parts):05}.gguf": file for file, header in parts.items()}
    if projectors := headers.keys() - parts.keys():
        files[PROJECTOR] = min(projectors)
    shapes = {name: shape[::-1] for part in ordered for name, shape in zip(part.tensors, part.shapes, strict=True)}
    return LlamaServerModel(files, ordered[0], task_of(ordered), shapes)


def _pictures(request: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the ``image_url`` of each picture in a chat completion.

    The gateway has already translated the requests of other APIs.
    """
    for message in _listed(request, "messages"):
        for part in _listed(message, "content"):
            if isinstance(part, dict) and isinstance(given := part.get("image_url"), dict):
                yield given


def _listed(content: Any, name: str) -> list[Any]:
    found = content.get(name) if isinstance(content, dict) else None
    return found if isinstance(found, list) else []
