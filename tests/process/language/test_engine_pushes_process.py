"""What real sites make of the pushes of engines and adapters. No request is sent, and no vLLM has to run."""

import json
import math
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest
from daemon_cluster import Daemon, that_met, wait_for

from agent.client import Client
from tests.llama_cpp_programs import program
from tests.unit.features.model_servers.chat_formats import FAMILIES
from tests.unit.features.model_servers.peft_folders import make_model, save_adapter, save_folder
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """Berlin has no engine. Paris has llama-server, and names a program for vLLM."""

    def settings(site: Daemon) -> None:
        is_paris = site.name == "paris"
        vllm = f'[engines.vllm]\nprogram = "{shutil.which("false")}"' if is_paris else ""
        site.configure(f'[serving.llama_server]\nprogram = "{program() if is_paris else ""}"\n{vllm}')

    with that_met({"berlin": "DE", "paris": "FR"}, settings) as every:
        yield every


def push(site: Daemon, path: Path | str, line: str, *, ok: bool = True) -> str:
    done = site.cli("model", "push", str(path), *line.split(), ok=ok)
    assert (done.returncode == 0) == ok, done.stdout
    return done.stdout + done.stderr


def listed(site: Daemon, name: str) -> list[dict]:
    return site.get("/1/models", model=name)["models"]


def test_a_folder_goes_to_a_site_with_its_engine_and_keeps_its_options(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _ = sites
    folder = save_folder(tmp_path / "tiny")
    assert "[engines.sglang]" in push(berlin, "hf:never/asked", "--engine sglang", ok=False)
    assert "choose among paris" in push(berlin, "hf:never/asked", "--engine vllm --sites berlin", ok=False)
    assert "so it is for paris" in push(berlin, folder, "--engine vllm --engine-option max-model-len=99 --no-wait")
    assert "as tiny:1 was" in push(berlin, folder, "--engine-option dtype=half --no-wait")
    assert "published already" in push(berlin, folder, "--version 1 --no-deploy")
    client = Client(config=berlin.config)
    assert client.push(folder, "tiny", engine_option={"max_model_len": False}, no_wait=True) == "tiny:3"
    push(berlin, folder, "--engine sglang --engine-option dtype=half --no-deploy")
    rows = listed(berlin, "tiny")
    assert [(row["engine"], *row["engine_options"]) for row in rows] == [
        ("vllm", "max-model-len=99"),
        ("vllm", "dtype=half", "max-model-len=99"),
        ("vllm", "dtype=half"),
        ("sglang", "dtype=half"),
    ]
    assert len({row["weights"] for row in rows}) == 1
    assert "add --reset-options" in push(berlin, folder, "--precision int4", ok=False)
    assert "tiny:3 runs in vllm dtype=half" in berlin.cli("model", "status", "tiny").stdout
    push(berlin, folder, "--name later --engine vllm --no-deploy")
    assert "so it is for paris" in berlin.cli("model", "deploy", "later:1").stderr


def test_each_version_gets_the_parsers_of_its_own_template(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _ = sites
    folder = save_folder(tmp_path / "caller")

    def push_as(family: str, line: str) -> dict[str, str]:
        (folder / "chat_template.jinja").write_text(FAMILIES[family].facts.template)
        done = berlin.cli("model", "push", str(folder), "--no-wait", "--json", *line.split())
        return json.loads(done.stdout)["engine_options"]

    assert push_as("Qwen3", "--engine vllm") == {"tool-call-parser": "hermes", "reasoning-parser": "qwen3"}
    assert push_as("Llama", "") == {"tool-call-parser": "llama3_json"}
    assert push_as("Qwen3", "--engine-option reasoning-parser=false") == {"tool-call-parser": "hermes"}
    assert push_as("small Qwen3.5", "") == {"tool-call-parser": "qwen3_coder"}


def test_an_adapter_is_bound_to_a_version_of_its_base(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    gguf, lora = generator(tmp_path / "Tiny-1M-Instruct.gguf", "llama"), save_adapter(tmp_path / "lora")
    push(
        paris, gguf, f"--name base --engine llama-server --residency DE,FR --admin-key {berlin.identity_dir}/admin.key"
    )
    wait_for(lambda: [row for row in listed(berlin, "base") if row["sites"]], of=sites)

    assert "--base NAME" in push(berlin, lora, "", ok=False)
    wide = save_adapter(tmp_path / "wide", make_model(hidden_size=128))
    assert "128 outputs" in push(berlin, wide, "--base base --ignore-base-name", ok=False)
    other = save_adapter(tmp_path / "other", trained_on="acme/Tiny-1M")
    assert "it was trained on 'acme/Tiny-1M'" in push(berlin, other, "--base base", ok=False)
    nameless = save_adapter(tmp_path / "nameless", trained_on="")
    said = push(berlin, nameless, "--base base --no-deploy")
    assert "trained on a model that it does not name" in said
    assert "for the base base:1" in said
    weights = nameless / "adapter_model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-4] + struct.pack("<f", math.nan))
    assert "NaN or infinite" in push(berlin, nameless, "--base base", ok=False)
    told = json.loads(berlin.cli("model", "push", str(lora), "--base", "base", "--json").stdout)
    assert (told["base"], told["ready"]) == ("base:1", True)
    assert [site["name"] for site in told["sites"] if site["state"] == "ready"] == ["paris"]
    assert "it is an adapter itself" in push(berlin, other, "--base lora", ok=False)
    assert "follows its base" in berlin.cli("model", "deploy", "lora", "--replicas", "1", ok=False).stderr
    assert "the adapter lora would lose the base model" in berlin.cli("model", "undeploy", "base", ok=False).stderr
    assert "paris: the adapter lora" in berlin.cli("model", "deploy", "base", "--sites", "berlin", ok=False).stderr

    generator(gguf, "llama", seed=1)
    assert "the adapter lora will keep base:1 loaded" in push(berlin, gguf, "--name base --residency FR")
    wait_for(lambda: listed(berlin, "base")[-1]["deployed"], of=sites)
    assert "would lose the base base:1" in berlin.cli("model", "retire", "base:1", ok=False).stderr
    assert "published already" in push(berlin, lora, "--version 1 --no-deploy")
    push(berlin, lora, "--no-wait")
    rows = [(row["base"], row["residency"]) for row in listed(berlin, "lora")]
    assert rows == [("base:1", ["DE", "FR"]), ("base:2", ["FR"])]
    assert "adapter of base:2" in berlin.cli("model", "list").stdout

    catalog, text = tmp_path / "catalog.toml", berlin.cli("get").stdout
    catalog.write_text(text)
    assert not berlin.cli("diff", str(catalog)).stdout
    catalog.write_text(text.replace('base = "base:1"', 'base = "base:2"'))
    assert "the base of a version never changes" in berlin.cli("apply", str(catalog), ok=False).stderr
