"""When a GGUF file is converted, and when it is left to llama-server."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from agent.cli.models.formats import onnx
from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.push_preparation import check_no_foreign_options
from agent.cli.parser import parse
from agent.cli.shared.client import AdminClient
from agent.features.model_servers.cli import gguf_format as gguf
from agent.features.model_servers.cli.gguf_format import Sites, gguf_model
from agent.foundation.errors import UsageError
from agent.wire.model_kinds import GGUF, LANGUAGE
from tests.unit.workers.tiny_gguf_models import generator, projector

ALL, SOME = Sites(("a", "b"), (), True, None), Sites(("a",), ("b",), False, None)
NONE, NOBODY = Sites((), ("a", "b"), False, None), Sites((), (), False, None)


def arguments(line: str):
    return read_push_options(parse(["model", "push", *line.split(), "--name", "m"]))


def convert(path: Path):
    if path.stem != "llama":
        raise UsageError("it cannot be converted", why="its architecture", mend="push another")
    return nullcontext(())


@pytest.mark.parametrize(
    ("line", "sites", "outcome"),
    [
        ("llama.gguf", ALL, GGUF),
        ("llama.gguf", SOME, LANGUAGE),
        ("llama.gguf", NONE, LANGUAGE),
        ("llama.gguf", NOBODY, LANGUAGE),
        ("llama.gguf", Sites(("a",), (), True, LANGUAGE), LANGUAGE),
        ("llama.gguf", Sites(("a",), ("b",), True, GGUF), GGUF),
        ("llama.gguf --convert", ALL, LANGUAGE),
        ("llama.gguf --precision int4", ALL, LANGUAGE),
        ("llama.gguf --golden question.json", ALL, LANGUAGE),
        ("llama.gguf --as-is", NONE, GGUF),
        ("llama.gguf --projector p.gguf", SOME, GGUF),
        ("llama.gguf --projector p.gguf", NONE, "needs llama-server, and none of its sites has it"),
        ("llama.gguf --projector p.gguf --convert", ALL, "cannot be converted"),
        ("llama.gguf --as-is --convert", ALL, "--as-is is given too"),
        ("gemma3.gguf", SOME, GGUF),
        ("gemma3.gguf", Sites(("a",), (), True, LANGUAGE), GGUF),
        ("gemma3.gguf", NONE, "its architecture; .*install llama.cpp's llama-server"),
        ("gemma3.gguf --convert", ALL, "its architecture"),
    ],
)
def test_the_kind_follows_from_the_options_the_sites_and_the_version_before(
    line: str, sites: Sites, outcome: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(gguf, "_sites", lambda *_: sites)
    args = arguments(line)
    generator(args.file, args.file.stem)
    projector(Path("p.gguf"))
    if isinstance(outcome, str):
        with pytest.raises(UsageError, match=outcome), gguf_model(None, args, convert):
            pass
        return
    with gguf_model(AdminClient(tmp_path / "unused.sock"), args, convert) as (kind, _, can_try):
        assert (kind, not can_try) == (outcome, outcome is GGUF and not sites.can_try)


@pytest.mark.parametrize("option", ["--as-is", "--convert", "--projector p.gguf"])
def test_its_options_are_refused_for_other_models(option: str) -> None:
    check_no_foreign_options(arguments("m.onnx"), onnx.FORMAT)
    with pytest.raises(UsageError, match=r"does nothing for m\.onnx"):
        check_no_foreign_options(arguments(f"m.onnx {option}"), onnx.FORMAT)
