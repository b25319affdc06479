"""Lists the formats of models, and gives each its options."""

import argparse
from collections.abc import Mapping
from dataclasses import fields
from functools import cache
from typing import Any, Final

from agent.cli.models.formats import onnx, python_code, upstream
from agent.cli.models.formats.model_format import ModelFormat
from agent.cli.models.model_source import faithful_name
from agent.cli.models.push_options import PushOptions
from agent.drivers.system.feature_registry import list_features, load

FILE_FORMATS: Final = (
    python_code.FORMAT,
    onnx.FORMAT,  # last, because it takes any file, and explains one that is no model
)
"""The core's, in the order of recognition."""


@cache
def list_formats() -> tuple[ModelFormat, ...]:
    """Return all formats in the order of recognition. With ``--upstream`` there is no file, so that comes first."""
    of_features = (
        load(feature.qualify(reference))
        for feature in reversed(list_features())  # a feature's formats refine those of the features that it requires
        for reference in feature.manifest.models.formats
    )
    return upstream.FORMAT, *of_features, *FILE_FORMATS


def read_push_options(args: argparse.Namespace) -> PushOptions:
    """Return the options of a parsed ``atoll model push``."""
    given = {**vars(args), "name": args.name or faithful_name(args.file, is_upstream=bool(vars(args).get("upstream")))}
    of_formats = {
        model_format.options: model_format.options(**_select_fields(model_format.options, given))
        for model_format in list_formats()
        if model_format.options is not None
    }
    return PushOptions(**_select_fields(PushOptions, given), of_formats=of_formats)


def _select_fields(options_type: type, given: Mapping[str, Any]) -> dict[str, Any]:
    return {option.name: given[option.name] for option in fields(options_type) if option.name in given}
