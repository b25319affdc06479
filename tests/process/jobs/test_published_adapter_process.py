"""Two sites train a LoRA adapter, and a third that does not train serves it with the real llama-server."""

import json
import subprocess
import sys
from collections.abc import Iterator

import httpx
import peft
import pytest
import torch
import transformers
from daemon_cluster import ROOT, Daemon, has_finished, scratch, that_met, wait_for
from preloaded import preloaded

from tests.llama_cpp_programs import program
from tests.unit.workers.tiny_bases import tiny_base
from tests.unit.workers.tiny_generators import SIZES, TEMPLATE, as_gguf, change_tensors

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]
SCRIPT = (str(ROOT / "tests/process/with_transformers.py"),)
JOB = """
name = "lm"
recipe = "causal-lm"
dataset = "chats"
seed = 1
rounds = 3
epochs = 4
outer = "none"
batch = 4
learning_rate = 0.005
publish = "tickets"
"""
SYSTEM = {"role": "system", "content": "Write a ticket."}
COMPLAINTS = ("Parcel 47 to Oslo was crushed.", "Where is parcel 8?")
TOKENS = 12
OTHER_BYTES_MAX = 300_000
"""For gossip, handshakes and the job's code. A round's parameters and the base each have more."""


@pytest.fixture(scope="module")
def folder() -> Iterator:
    with scratch() as made:
        subprocess.run([sys.executable, ROOT / "examples/chats/make_data.py", made], check=True)
        base = tiny_base(made / "tiny", "llama", num_hidden_layers=3)
        keep_to_ascii(base)
        write_gguf(base, made / "tiny.gguf")
        yield made


def keep_to_ascii(base):
    """llama-server fails on an answer that is no UTF-8."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    texts = [tokenizer.decode([token]) for token in range(SIZES["vocab_size"])]
    is_kept = torch.tensor([bool(text) and text.isascii() for text in texts])
    change_tensors(base, lambda tensors: tensors["model.embed_tokens.weight"].mul_(is_kept[:, None]))


def write_gguf(base, file):
    vocabulary = transformers.AutoTokenizer.from_pretrained(base).get_vocab()
    tokens = sorted(vocabulary, key=vocabulary.get)
    tokens += [f"[{number}]" for number in range(len(tokens), SIZES["vocab_size"])]
    tokenizer = {
        "ggml.model": "gpt2",
        "ggml.pre": "gpt-2",
        "ggml.tokens": tokens,
        "ggml.token_type": [3, 3, 3, *[1] * (len(tokens) - 3)],
        "ggml.merges": ["Ġ t"],
        "ggml.bos_token_id": 1,
        "ggml.eos_token_id": 2,
        "ggml.add_bos_token": True,
        "chat_template": TEMPLATE,
    }
    as_gguf(base, file, {f"tokenizer.{key}": value for key, value in tokenizer.items()}, {})


@pytest.fixture(scope="module")
def sites(folder) -> Iterator[list[Daemon]]:
    """A job's committee stores each round. Oslo's link is metered, so Paris takes the third seat."""
    lines = (folder / "chats.jsonl").read_text().splitlines(keepends=True)

    def configure(site: Daemon) -> None:
        if site.name == "oslo":
            serving = f'[serving]\nthreads = 1\n[serving.llama_server]\nprogram = "{program()}"'
            site.configure(f'[training]\nenabled = false\n[membership]\nlink = "metered"\ntransfers = ""\n{serving}')
            return
        if site.name == "paris":
            site.configure('[training]\nenabled = false\n[serving.llama_server]\nprogram = ""')
            return
        (file := site.folder / "chats.jsonl").write_text("".join(lines[site.name == "rome" : 40 : 2]))
        site.configure(f'[datasets.chats]\npath = "{file}"\ncode = "signers"\n[serving.llama_server]\nprogram = ""')
        site.script = SCRIPT

    with that_met({"berlin": "DE", "rome": "IT", "oslo": "NO", "paris": "FR"}, configure) as met:
        met[0].cli(
            "model", "push", str(folder / "tiny.gguf"), "--name", "tiny", "--engine", "llama-server", "--sites", "oslo"
        )
        wait_for(lambda: met[2].model("tiny", "1")["state"] == "ready", 60, "the base is served", met)
        yield met


def atoll_job(site, folder, keys, verb="submit", *options):
    (folder / "job.toml").write_text(f"{JOB}{keys}\n[causal_lm]\nlora_rank = 32")
    words = ["job", verb, folder / "job.toml", "--config", site.config, *options]
    return preloaded(for_sites=True).run([*SCRIPT, *map(str, words)], "", "", 1500)


def answer_of_site(site, model, chat):
    body = {"model": model, "messages": chat, "temperature": 0, "max_tokens": TOKENS}
    response = httpx.post(f"http://{site.http}/v1/chat/completions", json=body, timeout=120)
    assert response.is_success, response.text
    assert response.headers["Atoll-Served-By"] == "oslo"
    return response.json()["choices"][0]["message"]["content"]


def answer_of_peft(model, tokenizer, chat):
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**prompt, do_sample=False, max_new_tokens=TOKENS)[0, prompt["input_ids"].shape[1] :]
    return tokenizer.decode(tokens, skip_special_tokens=True)


def test_an_adapter_that_two_sites_train_is_served_at_a_third_which_receives_only_its_bytes(sites, folder):
    berlin, rome, oslo, _ = sites
    before = oslo.get("/1/status")["traffic"]["received_bytes"]
    submitted = atoll_job(berlin, folder, 'base = "tiny"\npublish_base = "tiny"', "submit", "--json")
    assert submitted.returncode == 0, submitted.stderr
    job = json.loads(submitted.stdout)["id"]
    wait_for(lambda: has_finished(rome.get(f"/1/jobs/{job}")), 1500, "the job ends", sites)
    wait_for(lambda: oslo.model("tickets", job)["state"] == "ready", 300, "it is served", sites)
    received = oslo.get("/1/status")["traffic"]["received_bytes"] - before
    assert f"published as tickets:{job}, an adapter for tiny:1" in rome.cli("job", "show", job).stdout

    rome.cli("job", "result", job, "--out", str(folder / "result"), timeout_s=600)
    adapter = folder / "result/fine-tuned/adapter"
    adapter_bytes = (adapter / "adapter_model.safetensors").stat().st_size
    assert adapter_bytes / 2 < received < adapter_bytes + OTHER_BYTES_MAX, "it may travel compressed"

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "tiny")
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(folder / "tiny"), adapter)
    for complaint in COMPLAINTS:
        chat = [SYSTEM, {"role": "user", "content": complaint}]
        wanted = answer_of_peft(model, tokenizer, chat)
        assert answer_of_site(oslo, "tickets", chat) == wanted
        assert answer_of_site(oslo, "tiny", chat) != wanted


def test_a_base_with_other_shapes_is_refused_at_once(sites, folder):
    tiny_base(folder / "wide", "llama", num_hidden_layers=3, intermediate_size=128)
    for verb in (["submit"], ["try", "--data", folder / "chats.jsonl"]):
        refused = atoll_job(sites[0], folder, 'base = "wide"\npublish_base = "tiny:1"', *verb)
        assert refused.returncode
        assert "the adapter is not for tiny:1" in refused.stderr, refused.stderr
