"""A Python file that defines ``answer``, or a folder with one."""

from dataclasses import replace
from typing import Final

from agent.cli.bundles.wheel_locking import locked_wheels
from agent.cli.bundles.wheel_targets import sites
from agent.cli.models.code_bundling import bundled, is_code, open_blobs, read_fitted
from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.typed_inputs import has_typed_inputs
from agent.foundation.errors import UsageError
from agent.wire.model_kinds import CODE


def _prepare(push: Push) -> PreparedModel:
    if not push.may_run_code:
        raise UsageError(
            "the web UI does not deploy Python code", mend="push it with the command: atoll model push DIR --name NAME"
        )
    fitted = read_fitted(push.options.file)
    bundle = bundled(push.options.file, fitted)
    bundle = replace(bundle, has_typed_inputs=has_typed_inputs(bundle))
    target = sites(push.client)
    wheels = push.stack.enter_context(locked_wheels(bundle.needs, push.options.wheels, target=target))
    return PreparedModel(CODE, push.stack.enter_context(open_blobs(bundle, wheels, fitted)))


FORMAT: Final = ModelFormat(recognizes=lambda options: is_code(options.file), prepare=_prepare, takes_wheels=True)
