"""An ONNX file, or a folder or ZIP archive with one. It is published as it is."""

from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.model_files import opened
from agent.wire.model_kinds import ONNX


def _prepare(push: Push) -> PreparedModel:
    return PreparedModel(ONNX, push.stack.enter_context(opened(push.options.file)))


FORMAT: Final = ModelFormat(recognizes=lambda _: True, prepare=_prepare)
