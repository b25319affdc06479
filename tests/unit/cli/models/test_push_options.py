"""The typed options of a push and of its formats, against those of the commands."""

from dataclasses import fields
from pathlib import Path

from agent.cli.models.formats.registry import list_formats, read_push_options
from agent.cli.models.push_options import PushOptions
from agent.cli.parser import parse
from agent.cli.serve.command import select_push_options
from agent.features.model_servers.cli.gguf_format import GgufOptions

PUSH = ["model", "push", "m.onnx", "--name", "m"]
OF_FORMATS = [model_format.options for model_format in list_formats() if model_format.options]
NAMES = [field.name for options_type in (PushOptions, *OF_FORMATS) for field in fields(options_type)]


def test_the_defaults_are_those_of_the_command():
    defaults = {options_type: options_type() for options_type in OF_FORMATS}
    assert read_push_options(parse(PUSH)) == PushOptions(file=Path("m.onnx"), name="m", of_formats=defaults)


def test_every_option_of_the_command_reaches_the_push():
    for_the_caller = {*vars(parse(["job", "list"])), "model_verb", "admin_key", "yes"}
    assert {*vars(parse(PUSH))} - for_the_caller <= {*NAMES}


def test_each_option_has_one_owner():
    assert sorted(NAMES) == sorted({*NAMES})


def test_serve_passes_on_exactly_the_options_of_a_push():
    args = parse(["serve", "m.onnx"])
    assert {*select_push_options(args)} == {*vars(args)} & {*NAMES} - {"file", "name", "timeout"}


def test_a_change_keeps_the_other_options_of_the_format():
    options = read_push_options(parse([*PUSH, "--as-is"])).change(GgufOptions, projector=Path("p.gguf"))
    assert options.get(GgufOptions) == GgufOptions(projector=Path("p.gguf"), as_is=True)
