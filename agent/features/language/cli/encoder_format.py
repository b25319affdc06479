"""A Hugging Face folder with a model for embeddings or reranking. It is converted."""

from dataclasses import dataclass
from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push, check_no_wheels
from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.push_options import PushOptions
from agent.features.language.cli.encoder_conversion import converted_encoder, encoder_task, golden_of
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED
from agent.wire.model_kinds import FOLDER_KINDS, LANGUAGE

PREFIX_OPTIONS: Final = ("query-prefix", "document-prefix")


@dataclass(frozen=True, slots=True, kw_only=True)
class EncoderOptions:
    """For an embedding model."""

    query_prefix: str | None = None
    document_prefix: str | None = None

    @property
    def prefixes(self) -> dict[str, str]:
        """The given prefixes by their roles; an empty one counts."""
        prefixes = {"query": self.query_prefix, "document": self.document_prefix}
        return {role: text for role, text in prefixes.items() if text is not None}


def _prepare(push: Push) -> PreparedModel:
    options = push.options
    check_no_wheels(options)
    task, prefixes = encoder_task(options.file), options.get(EncoderOptions).prefixes
    conversion = converted_encoder(options.file, task, push.report_comparison, options.precision, prefixes)
    return PreparedModel(LANGUAGE, push.stack.enter_context(conversion), golden_of(task))


def _makes_embeddings(options: PushOptions) -> bool:
    chosen = options.get(TaskOptions)
    task = encoder_task(options.file, ignores_onnx=options.kind in FOLDER_KINDS.values())
    return not (chosen.task or chosen.defaults) and task == EMBED


def _check_prefixes(options: PushOptions) -> None:
    for role in options.get(EncoderOptions).prefixes:
        if options.upstream is not None or not _makes_embeddings(options):
            raise UsageError(
                f"--{role}-prefix does nothing for {options.file}",
                why="it is for Hugging Face models that make embeddings",
                mend="leave it out",
            )


FORMAT: Final = ModelFormat(
    recognizes=lambda options: bool(encoder_task(options.file)),
    prepare=_prepare,
    takes_precision=lambda options: encoder_task(options.file) == EMBED,
    options=EncoderOptions,
    check_options=_check_prefixes,
    list_lasting_options=lambda options: [f"{role}-prefix" for role in options.get(EncoderOptions).prefixes],
    must_repeat=lambda option, options, _: option in PREFIX_OPTIONS and _makes_embeddings(options),
)
