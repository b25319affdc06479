"""The typed options of a push, against those of the command."""

from dataclasses import fields
from pathlib import Path

from agent.cli.models.push_options import PushOptions, read_push_options
from agent.cli.parser import parse

PUSH = ["model", "push", "m.onnx", "--name", "m"]


def test_the_defaults_are_those_of_the_command():
    assert read_push_options(parse(PUSH)) == PushOptions(file=Path("m.onnx"), name="m")


def test_every_option_of_the_command_reaches_the_push():
    for_the_caller = {*vars(parse(["job", "list"])), "model_verb", "admin_key", "yes"}
    assert {*vars(parse(PUSH))} - for_the_caller <= {field.name for field in fields(PushOptions)}
