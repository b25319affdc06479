"""A model of another server. Only its name there is published."""

from io import BytesIO
from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.model_files import ModelFile
from agent.wire.model_kinds import UPSTREAM


def _prepare(push: Push) -> PreparedModel:
    upstream = f"{push.options.upstream}/{push.options.file}"
    content = upstream.encode()
    return PreparedModel(UPSTREAM, (ModelFile(upstream, BytesIO(content), len(content)),), upstream=upstream)


FORMAT: Final = ModelFormat(recognizes=lambda options: options.upstream is not None, prepare=_prepare)
