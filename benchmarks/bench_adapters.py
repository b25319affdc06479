"""One site serves 100 LoRA adapters of SmolLM2-135M-Instruct with llama-server: its memory, and their answers.

Run: make bench-adapters       (or: python benchmarks/bench_adapters.py [--adapters 100])

The adapters have peft's defaults (rank 8, on queries and values) and random weights. Base and adapters are in float32,
as is the reference: peft's greedy continuation of one prompt, for each adapter. llama-server gets a KV cache of only
2,048 tokens, because the default one would flatter the ratio. Memory is the resident set size, after requests.

The cache is in float32 too, and flash attention, which rounds to float16, is off. With it, a close call between two
tokens can go the other way.

llama-server holds all adapters in memory. The last row shows what that means for larger ones.
"""

from pathlib import Path
from typing import NamedTuple

import harness
import httpx
import psutil
import torch
from daemon_cluster import Daemon, found, running, scratch, wait_for
from llama_cpp_files import smollm_gguf
from peft import LoraConfig, get_peft_model
from report import publish, row
from smollm import download
from transformers import AutoModelForCausalLM, AutoTokenizer

from agent.client import Client
from tests.llama_cpp_programs import program

PROMPT, TOKENS = "The night report of the factory says that", 16
SPREAD = 0.08
"""Of the weights. With less, most adapters write the same text, and the comparison would show little."""
LARGE = [f"large-{number}" for number in range(10)]
SETTINGS = f"""
[discovery]
mdns = false
[serving.llama_server]
program = "{program()}"
options = ["--ctx-size", "2048", "-ctk", "f32", "-ctv", "f32", "--flash-attn", "off"]
"""


class Answer(NamedTuple):
    text: str
    margin: float
    """The least distance between the two best tokens. Rounding decides a call that is close enough."""


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--adapters", type=int, default=100)
    names = [f"adapter-{number}" for number in range(parser.parse_args().adapters)]
    torch.set_num_threads(1)  # more threads spin while other programs run
    with scratch() as folder:
        expected = make_adapters(folder, names)
        site = found(folder, "site", extra=SETTINGS)
        with running(site):
            site.start().wait_ready().cli("model", "push", str(smollm_gguf("F32")), "--name", "base", "--as-is")
            for _ in range(10):
                complete(site, "base")
            alone = measure_memory(site)
            push_adapters(site, folder, names)
            answers = {name: complete(site, name) for name in names}
            together = measure_memory(site)
            make_adapters(folder, LARGE, r=16, target_modules="all-linear")
            push_adapters(site, folder, LARGE)
            for name in LARGE:
                complete(site, name)
            large_mib = (measure_memory(site)[0] - together[0]) / len(LARGE)
    differing = [name for name in names if answers[name] != expected[name].text]
    for name in differing:
        print(f"{name}: {answers[name]!r} instead of {expected[name]}")
    rows = [
        row("llama-server with the base alone", alone[0], "MiB"),
        row(f"llama-server with {len(names)} adapters, against that", together[0] / alone[0], "times", 2),
        row("the whole site with the base alone", alone[1], "MiB"),
        row(f"the whole site with {len(names)} adapters, against that", together[1] / alone[1], "times", 2),
        row("adapters whose answer is peft's", len(names) - len(differing), "", len(names), is_least=True),
        row("different answers among them", len({answer.text for answer in expected.values()})),
        row("llama-server's memory for an adapter of rank 16 on all layers", large_mib, "MiB"),
    ]
    publish("adapters", {"": rows})
    return 0


def make_adapters(folder: Path, names: list[str], **lora: object) -> dict[str, Answer]:
    """Save the adapters, and return peft's answer with each."""
    tokenizer = AutoTokenizer.from_pretrained(download())
    base = AutoModelForCausalLM.from_pretrained(download(), dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", **lora)).eval()
    prompt = tokenizer(PROMPT, return_tensors="pt")
    torch.manual_seed(0)
    answers = {}
    for name in names:
        for key, weight in model.named_parameters():
            if "lora_" in key:
                torch.nn.init.normal_(weight, std=SPREAD)
        model.save_pretrained(folder / name)
        written = model.generate(
            **prompt, max_new_tokens=TOKENS, do_sample=False, output_logits=True, return_dict_in_generate=True
        )
        best = torch.cat(written.logits).topk(2).values
        text = tokenizer.decode(written.sequences[0, prompt.input_ids.shape[1] :], skip_special_tokens=True)
        answers[name] = Answer(text, float((best[:, 0] - best[:, 1]).min()))
    return answers


def push_adapters(site: Daemon, folder: Path, names: list[str]) -> None:
    client = Client(site.config, quiet=True)
    for name in names:
        client.push(folder / name, name, base="base", no_wait=True)

    def list_ready() -> set[str]:
        return {model["name"] for model in site.get("/1/status")["models"] if model["state"] == "ready"}

    wait_for(lambda: list_ready().issuperset(names), 120, "the adapters are ready", [site])


def complete(site: Daemon, model: str) -> str:
    request = {"model": model, "prompt": PROMPT, "max_tokens": TOKENS, "temperature": 0, "cache_prompt": False}
    response = httpx.post(f"http://{site.http}/v1/completions", json=request, timeout=120, trust_env=False)
    return response.raise_for_status().json()["choices"][0]["text"]


def measure_memory(site: Daemon) -> tuple[float, float]:
    """Return the MiB of llama-server, and of all processes of the site."""
    worker = psutil.Process(site.pid_of("gguf base:1"))
    (server,) = worker.children()
    everything = [worker.parent(), *worker.parent().children(recursive=True)]
    return server.memory_info().rss / 2**20, sum(process.memory_info().rss for process in everything) / 2**20


if __name__ == "__main__":
    raise SystemExit(main())
