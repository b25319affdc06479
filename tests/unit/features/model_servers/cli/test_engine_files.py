"""Which files of a folder or a repository an engine gets."""

import json
import shutil
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from agent.cli.models.formats.model_format import Push
from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.push_preparation import complete_options, prepare_model
from agent.cli.parser import parse
from agent.features.model_servers.cli import engine_format
from agent.features.model_servers.cli.engine_files import fetch_for_engine
from agent.features.model_servers.drivers.model_archive import unpack_archive
from agent.foundation.errors import UsageError
from tests.unit.features.model_servers.chat_formats import FAMILIES
from tests.unit.features.model_servers.peft_folders import change_json, save_folder

pytestmark = pytest.mark.slow
INDEX, SHARD = "model.safetensors.index.json", "model-00002-of-00003.safetensors"
POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 5\n"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return save_folder(tmp_path_factory.mktemp("model"))


@pytest.fixture
def folder(saved, tmp_path):
    return shutil.copytree(saved, tmp_path / "model")


def prepare(folder, *words):
    """Return the prepared model, the description in its archive, and the names of the other files there."""
    with ExitStack() as stack:
        options = complete_options(read_push_options(parse(["model", "push", str(folder), *words])), stack)
        model = engine_format.FORMAT.prepare(Push(None, options, stack, may_run_code=False))
        shutil.rmtree(target := folder.with_name("unpacked"), ignore_errors=True)
        description = unpack_archive(model.files[0].content.fileno(), target)
    return model, description, {path.relative_to(target).as_posix() for path in target.rglob("*.*")}


def test_code_and_other_weights_stay_behind(folder, capsys):
    for name in ("modeling.py", "pytorch_model.bin", "consolidated.safetensors", "tekken.json", "._config.json"):
        (folder / name).write_text("x")
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    change_json(folder / "config.json", auto_map={"AutoModel": "modeling.Model"})
    model, description, names = prepare(folder, "--engine=vllm", "--engine-option=--max_model_len=64")
    settings = {"config.json", "generation_config.json", "tokenizer_config.json"}
    assert names == {*settings, INDEX, "tokenizer.json", "chat_template.jinja"}
    assert [Path(file.name).name for file in model.files[1:]] == [*description.weights]
    assert (len(description.weights), description.options) == (3, {"max-model-len": "64"})
    assert "neither published nor run" in capsys.readouterr().err


def test_the_parsers_follow_from_the_template_unless_they_are_given(folder, capsys):
    prepare(folder, "--engine=vllm")
    assert "no chat template that takes tools, so requests that let it choose a tool" in capsys.readouterr().err
    templates = {"default": "{{ messages }}", "tool_use": FAMILIES["Qwen3"].facts.template}
    listed = [{"name": name, "template": template} for name, template in templates.items()]
    change_json(folder / "tokenizer_config.json", chat_template=listed)
    model, description, _ = prepare(folder, "--engine=vllm")
    assert description.options == {"tool-call-parser": "hermes", "reasoning-parser": "qwen3"}
    assert model.engine_options == ()
    assert "tool-call-parser=hermes and reasoning-parser=qwen3" in "".join(capsys.readouterr())
    given = ("reasoning-parser=false", "tool-call-parser=pythonic")
    model, description, _ = prepare(folder, "--engine=sglang", *(f"--engine-option={option}" for option in given))
    assert (description.options, model.engine_options) == ({"tool-call-parser": "pythonic"}, given)
    assert prepare(folder, "--engine=transformers")[1].options == {}


def test_only_a_model_with_layers_for_it_drafts_its_own_tokens(folder):
    with pytest.raises(UsageError, match="no layers for multi-token prediction"):
        prepare(folder, "--engine=sglang", "--engine-option=speculative-algorithm=NEXTN")
    change_json(folder / "config.json", num_nextn_predict_layers=1)
    _, description, _ = prepare(folder, "--engine=sglang", "--engine-option=speculative-algorithm=NEXTN")
    assert description.options == {"speculative-algorithm": "NEXTN"}


def test_the_pooling_of_an_embedding_model_travels(folder):
    (folder / "modules.json").write_text(json.dumps([{"path": ""}, {"path": "1_Pooling"}, {"path": "2_Normalize"}]))
    (folder / "1_Pooling").mkdir()
    (folder / "1_Pooling/config.json").write_text("{}")
    (folder / "model.onnx").write_text("x")
    model, description, names = prepare(folder, "--engine=vllm")
    assert (description.task, model.outline.generates) == ("embedding", False)
    assert {"modules.json", "1_Pooling/config.json"} < names
    with pytest.raises(UsageError, match="only generates text"):
        prepare(folder, "--engine=transformers")


def test_the_prefixes_of_the_push_reach_the_engine(folder):
    name = "config_sentence_transformers.json"
    (folder / "modules.json").write_text(json.dumps([{"path": ""}]))
    (folder / name).write_text(json.dumps({"prompts": {"query": "old"}, "default_prompt_name": "query"}))
    prepare(folder, "--engine=vllm", "--query-prefix=query: ", "--document-prefix=passage: ")
    settings = json.loads((folder.with_name("unpacked") / name).read_text())
    assert settings == {"prompts": {"query": "query: ", "document": "passage: "}, "default_prompt_name": "query"}


def test_a_model_that_generates_text_takes_no_prefix(folder):
    words = ["model", "push", str(folder), "--engine=vllm", "--query-prefix=query: "]
    with pytest.raises(UsageError, match="--query-prefix does nothing"):
        prepare_model(Push(None, read_push_options(parse(words)), ExitStack(), may_run_code=False))


def test_a_folder_from_the_web_ui_is_known_by_the_name_that_it_had(folder):
    with ExitStack() as stack:
        options = read_push_options(parse(["model", "push", str(folder), "--engine=vllm"]))
        options = complete_options(replace(options, source="SmolLM2-135M-Instruct"), stack)
        model = engine_format.FORMAT.prepare(Push(None, options, stack, may_run_code=False))
    assert model.outline.names == ("SmolLM2-135M-Instruct",)


def test_links_are_followed_only_in_the_cache_of_hugging_face(folder, tmp_path):
    snapshot, blobs = tmp_path / "models--acme--tiny/snapshots/1f", tmp_path / "models--acme--tiny/blobs"
    snapshot.mkdir(parents=True)
    blobs.mkdir()
    for number, path in enumerate(folder.iterdir()):
        shutil.copy(path, blobs / f"{number:040}")
        (snapshot / path.name).symlink_to(f"../../blobs/{number:040}")
    assert prepare(snapshot, "--engine=sglang")[0].outline.names == ("acme/tiny",)
    for name in (SHARD, "tokenizer.json"):
        (snapshot / name).unlink()
        (snapshot / name).symlink_to(folder / name)
        with pytest.raises(UsageError, match=f"{name} is a symbolic link"):
            prepare(snapshot, "--engine=sglang")


def leave_only_pickle(folder):
    for path in folder.glob("model*"):
        path.unlink()
    (folder / "pytorch_model.bin").write_text("x")


@pytest.mark.parametrize(
    ("damage", "told"),
    [
        (leave_only_pickle, "pytorch_model.bin is a pickle"),
        (lambda folder: (folder / SHARD).unlink(), f"it lacks {SHARD}"),
        (lambda folder: (folder / SHARD).write_bytes((folder / SHARD).read_bytes()[:-1]), "cut off"),
        (lambda folder: (folder / SHARD).write_text(POINTER), "git lfs pull"),
        (lambda folder: (folder / "tokenizer.json").write_text(POINTER), "git lfs pull"),
        (lambda folder: (folder / "tokenizer.json").write_text("{"), "no JSON"),
        (lambda folder: (folder / "tokenizer.json").unlink(), "has no tokenizer"),
        (lambda folder: change_json(folder / "tokenizer_config.json", chat_template=[1]), "chat template or the added"),
        (lambda folder: (folder / "config.json").unlink(), "has no config.json"),
        (lambda folder: (folder / "adapter_config.json").touch(), "--base"),
        (lambda folder: change_json(folder / INDEX, weight_map={"a": "../x.safetensors"}), "no plain name"),
        (lambda folder: (folder / "modules.json").write_text('[{"path": ".."}]'), "names the folder '..'"),
    ],
)
def test_a_folder_that_no_engine_could_load_is_refused(folder, damage, told):
    damage(folder)
    with pytest.raises(UsageError, match=told):
        prepare(folder, "--engine=vllm")


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--engine=vllm --engine-option=trust-remote-code", "cannot set 'trust-remote-code'"),
        ("--engine=vllm --engine-option=dtype=half --engine-option=dtype=auto", "two values"),
        ("--engine=vllm --engine-option=spec-method=draft_model", "only a site's operator can name a draft model"),
        ("--engine=vllm --engine-option=spec-model=acme", "cannot set 'spec-model'"),
        ("--engine=vllm --engine-option=spec-method=ngram", "spec-method needs spec-tokens"),
        ("--engine=sglang --engine-option=speculative-num-draft-tokens=4", "needs speculative-algorithm"),
        ("--engine=vllm --precision=int4", "--precision does nothing"),
        ("--engine=llama-server --engine-option=ctx-size=1", "cannot set options"),
        ("--base=smol --replicas=2", "follows its base"),
        ("--base=smol --engine=vllm", "follows its base"),
        ("--base=b", "its own base"),
    ],
)
def test_wrong_options_are_refused_before_the_download(line, told):
    with pytest.raises(UsageError, match=told), ExitStack() as stack:
        complete_options(read_push_options(parse(["model", "push", "hf:a/b", *line.split()])), stack)


@pytest.mark.parametrize("count", [163, 240])
def test_a_download_takes_one_set_of_weights_of_any_size(tmp_path, count):
    shards = {f"model-{number:05}-of-{count:06}.safetensors": 5 << 30 for number in range(count)}
    small = dict.fromkeys(("config.json", "tokenizer.model", INDEX), 1)
    others = dict.fromkeys(("consolidated.safetensors", "params.json", "original/config.json", "model.py"), 1)
    fetched = set()

    def fetch(names):
        fetched.update(names)
        (tmp_path / INDEX).write_text(json.dumps({"weight_map": {name: name for name in shards}}))

    if count == 240:
        with pytest.raises(UsageError, match="too many shards"):
            fetch_for_engine(shards | small | others, "", fetch, tmp_path)
        assert fetched == {*small}
    else:
        fetch_for_engine(shards | small | others, "", fetch, tmp_path)
        assert fetched == {*small, *shards}


def test_llama_server_gets_the_gguf_file_of_a_repository_or_nothing(tmp_path):
    options = read_push_options(parse(["model", "push", "hf:a/b", "--engine=llama-server"]))
    choose, fetched = engine_format.FORMAT.choose_download(options), []
    sizes = dict.fromkeys(("config.json", "model.safetensors"), 1)
    with pytest.raises(UsageError, match="no GGUF model"):
        choose(sizes, "", fetched.extend, tmp_path)
    assert choose(sizes | {"b.gguf": 1}, "", fetched.extend, tmp_path) == tmp_path / "b.gguf"
    assert fetched == ["b.gguf"]


def test_the_push_says_how_to_get_the_whole_context(folder, capsys):
    change_json(folder / "config.json", max_position_embeddings=131_072)
    prepare(folder, "--engine", "vllm")
    assert "add --engine-option max-model-len=131072" in capsys.readouterr().err
    prepare(folder, "--engine", "vllm", "--engine-option", "max-model-len=32768")
    assert "--engine-option max-model-len" not in capsys.readouterr().err
