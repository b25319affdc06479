"""A Hugging Face folder with a model that generates text. It is converted."""

from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push, check_no_wheels
from agent.cli.models.push_options import PushOptions
from agent.features.language.cli.encoder_conversion import encoder_task
from agent.features.language.cli.language_conversion import GOLDEN, converted, is_language_model
from agent.wire.model_kinds import LANGUAGE


def _recognizes(options: PushOptions) -> bool:
    return not encoder_task(options.file) and is_language_model(options.file)


def _prepare(push: Push) -> PreparedModel:
    check_no_wheels(push.options)
    files = push.stack.enter_context(converted(push.options.file, push.report_comparison, push.options.precision))
    return PreparedModel(LANGUAGE, files, GOLDEN)


FORMAT: Final = ModelFormat(recognizes=_recognizes, prepare=_prepare, takes_precision=_recognizes)
