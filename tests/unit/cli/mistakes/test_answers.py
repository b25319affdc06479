"""``agent.cli.mistakes``: what users of other programs type, and what they get."""

import json
import re
import shlex
from pathlib import Path
from string import Formatter

import pytest

from agent.cli import main, parser
from agent.cli.mistakes.habits import HABITS
from agent.foundation.errors import NotFound

MODELS = [("scan", "1", "onnx"), ("scan", "2", "onnx"), ("SmolLM2", "1", "language"), ("llama3.2-3b", "1", "upstream")]
OLLAMA = "--upstream http://127.0.0.1:11434/v1 --chat"


@pytest.fixture
def type_in(atoll, canned, monkeypatch, tmp_path):
    """Returns the exit code, the commands that were named, and those that ran, which find only the exact names."""
    monkeypatch.chdir(tmp_path)
    Path("m.onnx").touch()
    canned.models = lambda _="": [
        {"name": name, "version": version, "kind": kind, "deployed": True, "is_retired": False, "published_ms": place}
        for place, (name, version, kind) in enumerate(MODELS)
    ]
    ran = []

    def run(args):
        model, site = getattr(args, "model", None), getattr(args, "site", None)
        names = {None, "scan:1", *(row[0] for row in MODELS)}
        if model not in names or site not in (None, "berlin"):
            raise NotFound("there is none", mend="see the list")
        ran.append(args.run)
        return 0

    monkeypatch.setattr(main, "verb_of", lambda _: run)

    def type_in(line):
        found = atoll(*shlex.split(line))
        named = re.findall(r"(?m)(?:try: | or: |running `)atoll --socket \S+ (.*?)(?:`|  #.*)?$", found.err)
        return found.code, named, ran

    return type_in


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("list", "model list"),
        ("ls", "model list"),
        ("models", "model list"),
        ("images -a", "model list"),
        ("job ls", "job list"),
        ("ps -a", "model status"),
        ("get pods -A -o wide", "model status"),
        ("get nodes", "members"),
        ("show smollm2:latest", "model status SmolLM2"),
        ("inspect berlin", "status berlin"),
        ("describe node Berlin", "status berlin"),
        ("STATUS Berlin", "status berlin"),
        ("logs -f --tail=5", "logs --follow --lines 5"),
        ("-v", "version"),
        ("run smollm2", "chat SmolLM2"),
        ("run -it --rm llama3.2:3b 'Why so?'", "chat llama3.2-3b 'Why so?'"),
    ],
)
def test_a_command_that_changes_nothing_is_run(type_in, typed, meant):
    assert type_in(typed) == (0, [meant], [parser.parse(shlex.split(meant)).run])


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("pull a/b", ["serve hf:a/b", "model push hf:a/b"]),
        ("pull https://huggingface.co/a/b", ["serve hf:a/b", "model push hf:a/b"]),
        ("pull llama3", ["serve hf:OWNER/NAME --chat", f"serve llama3 {OLLAMA}"]),
        ("run llama3", ["serve hf:OWNER/NAME --chat", f"serve llama3 {OLLAMA}", "model list"]),
        ("run hf.co/a/b", ["serve hf:a/b --chat"]),
        ("run scan hello", ["infer scan NAME=VALUE"]),
        ("run scan x=1", ["infer scan x=1"]),
        ("run site.toml", ["run --config site.toml"]),
        ("rm Scan", ["model remove scan:2"]),
        ("delete model scan:1 -y", ["model remove scan:1 --yes"]),
        ("stop scan", ["model unload scan"]),
        ("stop berlin", ["drain berlin", "stop"]),
        ("drain Berlin", ["drain berlin"]),
        ("apply -f c.toml", ["apply c.toml"]),
        ("serve m.onnx -p 8080", ["serve m.onnx --port 8080"]),
        ("model push m.onnx scan", ["model push m.onnx --name scan"]),
        ("model psuh m.onnx --sites Paris,rome --no-wiat", ["model push m.onnx --sites paris,rome --no-wait"]),
        ("stauts", ["status"]),
        ("ls --json", ["--json model list"]),
        ("status Berlin --json", ["--json status berlin"]),
        ("status -o json", ["status --json"]),
        ("chat hf:another-owner/SmolLM2 hello", ["chat SmolLM2 hello"]),
        ("ping rome", ["members --find rome"]),
        ("members --regoin north", ["members --region north"]),
        ("ask scan 'x=a b'", ["infer scan 'x=a b'"]),
        ("jion SECRET", []),
        ("xyzzy", []),
        ("list --config", []),
    ],
)
def test_a_change_or_a_guess_is_only_suggested(type_in, typed, meant):
    assert type_in(typed) == (2, meant, [])


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("infer SCAN x=1", ["infer scan x=1"]),
        ("infer scan:latest x=1", ["infer scan x=1"]),
        ("model remove Scan:1", ["model remove scan:1"]),
        ("model unload sacn", ["model unload scan"]),
        ("chat smol hello", ["chat SmolLM2 hello"]),
        ("doctor berlni", ["doctor berlin"]),
        ("status scan", ["model status scan"]),
        ("logs scan", ["model logs scan"]),
        ("restart scan", ["model unload scan"]),
        ("infer scan:7 x=1", []),
        ("infer other x=1", []),
    ],
)
def test_a_name_that_is_not_found_is_answered_with_the_command(type_in, typed, meant):
    assert type_in(typed) == (1, meant, [])


@pytest.mark.usefixtures("type_in")
def test_an_error_in_json_stays_that_of_the_command(atoll):
    found = atoll("infer", "SCAN", "x=1", "--json")
    assert (found.code, json.loads(found.err)["error"]["mend"]) == (1, "see the list")


def test_without_a_site_the_suggestions_need_none(bare, tmp_path):
    found = bare("--socket", tmp_path / "none.sock", "run", "llama3")
    assert (found.code, "serve hf:OWNER/NAME --chat" in found.err) == (2, True)


def test_a_program_gets_no_other_command_than_it_has_named():
    with pytest.raises(Exception, match="unknown verb 'list'"):
        parser.parse_or_raise(["list"])


def test_all_commands_of_the_habits_exist():
    for command in {command for commands in HABITS.values() for command in commands}:
        values = {name: "a" for _, name, _, _ in Formatter().parse(command) if name} | {"model_version": "a:1"}
        line = command.partition("  #")[0].format(**values).replace("job show a", "job show a-00000000")
        assert parser.parse_or_raise(line.split()[1:]).run


@pytest.mark.parametrize(("is_deployed", "meant"), [(False, ["model deploy old"]), (True, [])])
@pytest.mark.parametrize("typed", ["run old hi", "chat old hi"])
def test_a_model_that_is_not_served_is_never_answered_with_the_failed_command(
    type_in, canned, typed, is_deployed, meant
):
    row = {"name": "old", "version": "1", "kind": "language", "is_retired": False, "published_ms": 1}
    canned.models = lambda _="": [{**row, "deployed": is_deployed}]
    code, named, _ = type_in(typed)
    assert (code, named) == (1, ["chat old hi"] * typed.startswith("run") + meant)
