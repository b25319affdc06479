"""The real vLLM and SGLang know the options and the parsers that a push gives them. No engine is started."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from agent.features.model_servers.logic import engine_options
from agent.features.model_servers.logic.engine_parsers import BUILT_IN_FORMATS, REASONING_FORMATS, TOOL_FORMATS
from tests.real_engines import installation
from tests.unit.features.model_servers.chat_formats import FAMILIES, TOKENS

pytestmark = [pytest.mark.process, pytest.mark.system, pytest.mark.timeout(1800)]

EXAMPLES = {engine_options.NUMBER: "4", engine_options.SHARE: "0.5", engine_options.SWITCH: ""}
WORDS = {"quantization": "fp8", "tool-call-parser": "hermes", "reasoning-parser": "qwen3"}


def list_all_flags(engine: str) -> list[str]:
    """Return each option of a push, with each of its values if they are few."""
    flags = []
    for name, values in engine_options.OPTIONS[engine].items():
        choices = WORDS.get(name, "auto") if values == engine_options.WORD else EXAMPLES.get(values, values.pattern)
        flags += [word for value in choices.split("|") for word in (f"--{name}", value) if word]
    return flags


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_the_engine_takes_the_options_has_the_parsers_and_reads_each_family_s_calls(engine: str) -> None:
    parsers = {name: getattr(family, engine).partition(" ")[0] for name, family in FAMILIES.items() if family.call}
    calls = {name: (parser, FAMILIES[name].call) for name, parser in parsers.items() if parser}
    variables = dict(variable.split("=", 1) for variable in installation.REAL_ENGINES[engine].variables)
    script = Path(installation.__file__).with_name("parse_in_engine.py")
    done = subprocess.run(
        [installation.program(engine).with_name("python"), "-P", script, engine],
        input=json.dumps({"flags": list_all_flags(engine), "calls": calls, "tokens": [*TOKENS]}),
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    built_in_calls, built_in_reasoning = zip(*BUILT_IN_FORMATS.values(), strict=True)
    assert {getattr(form, engine) for form in (*TOOL_FORMATS, *built_in_calls)} <= {"", *found["tool_parsers"]}
    chosen = {getattr(form, engine) for form in (*REASONING_FORMATS, *built_in_reasoning)}
    assert chosen <= {"", *found["reasoning_parsers"]}
    assert found["calls"] == {name: [["weather", {"city": "Oslo"}]] for name in calls}
