"""How much of a fine-tuned model travels to a site that has its original, in each form in which it can be pushed.

Two real sites run in network namespaces, with a link of 100 Mbit/s. SmolLM2-135M-Instruct is pushed under a name of its
own, to a site that has SmolLM2-135M in the same form, and to one that has nothing. The figure is the kernel's count of
all bytes that the site receives, for whatever purpose, as a share of the model's files.

Run: make bench-blob_differences       (as root; or: python benchmarks/bench_blob_differences.py [FORM ...])
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import harness
from daemon_cluster import Daemon, running, scratch, wait_for
from llama_cpp_files import write_gguf
from mesh_network import Network, all_see_all, fleet, network, run, tool
from report import Row, publish, row, show
from smollm import MODEL, download

from tests.llama_cpp_programs import program

LINK = "100mbit"
GOAL_PERCENT = 60.0

Prepare = Callable[[Path, Path], list[str]]
"""Takes a Hugging Face folder and a free file name; returns what to push."""


def _folder(options: list[str], source: Path, _file: Path) -> list[str]:
    return [str(source), *options]


def _gguf(kind: str, source: Path, file: Path) -> list[str]:
    write_gguf(source, whole := file.with_suffix(".f32"))
    subprocess.run([program("llama-quantize"), whole, file, kind], check=True, capture_output=True)
    whole.unlink()
    return [str(file), "--as-is"]


FORMS: dict[str, tuple[str, Prepare]] = {
    "default": ("Hugging Face folder, converted to ONNX with int8 (the default)", partial(_folder, [])),
    "int4": ("Converted with --precision int4", partial(_folder, ["--precision", "int4"])),
    "fp16": ("Converted with --precision fp16", partial(_folder, ["--precision", "fp16"])),
    "safetensors": ("Safetensors in bfloat16, run by transformers", partial(_folder, ["--task", "text-generation"])),
    "BF16": ("GGUF in bfloat16", partial(_gguf, "BF16")),
    "Q8_0": ("GGUF with 8 bits", partial(_gguf, "Q8_0")),
    "Q4_K_M": ("GGUF with mostly 4 bits", partial(_gguf, "Q4_K_M")),
}


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("forms", nargs="*", help=f"of {', '.join(FORMS)}; each takes a minute (default: all)")
    parser.add_argument("--quick", action="store_true", help="prints only")
    asked = parser.parse_args()
    for form in asked.forms or FORMS:
        title, prepare = FORMS[form]
        rows = _measure(prepare, GOAL_PERCENT if form == "default" else None)
        if asked.quick:
            print(title)
            show(rows)
        else:
            publish("blob_differences", {title: rows})
    return 0


def _measure(prepare: Prepare, goal: float | None) -> list[Row]:
    with scratch() as folder:
        original = prepare(download(MODEL.removesuffix("-Instruct")), folder / "original.gguf")
        tuned = prepare(download(), folder / "tuned.gguf")
        size, difference, difference_s = _transfer(tuned, original)
        _, alone, alone_s = _transfer(tuned, None)
    return [
        row("size of its files", size / 1e6, "MB"),
        row("sent to a site that has the original", 100 * difference / size, "%", goal),
        row("sent to a site that has nothing", 100 * alone / size, "%"),
        row("time of the transfer", difference_s, "s", others={"to a site that has nothing": alone_s}),
    ]


def _transfer(model: list[str], earlier: list[str] | None) -> tuple[int, int, float]:
    """Return the model's size, the bytes received, and the time from the end of the push until the files are there."""
    settings = f'[training]\nenabled = false\n[serving.llama_server]\nprogram = "{program("llama-server")}"\n'
    with scratch() as folder, network(2) as net:
        origin, receiver = sites = fleet(folder, net, settings)
        with running(*sites):
            all_see_all([site.wait_ready(120) for site in sites])
            if earlier is not None:
                _push(origin, receiver, "original", earlier)
            shaping = ("tbf", "rate", LINK, "burst", "128k", "latency", "50ms")
            run(tool("tc"), "-n", net.bridge, "qdisc", "add", "dev", "p1", "root", *shaping)
            had, before = _files(receiver), _received(net, 1)
            took_s = _push(origin, receiver, "tuned", model)
            size = sum(size for name, size in _files(receiver).items() if name not in had)
            return size, _received(net, 1) - before, took_s


def _push(origin: Daemon, receiver: Daemon, name: str, model: list[str]) -> float:
    options = ("--name", name, "--sites", receiver.name, "--no-check", "--no-wait", "--yes")
    origin.cli("model", "push", *model, *options, timeout_s=600)
    began = time.monotonic()
    wait_for(lambda: _files(receiver) == _files(origin), 600, "the files have arrived", [receiver])
    return time.monotonic() - began


def _files(site: Daemon) -> dict[str, int]:
    return {file.name: file.stat().st_size for file in site.state_dir.glob("blobs/data/*")}


def _received(net: Network, index: int) -> int:
    told = run(tool("ip"), "-n", net.space(index), "-s", "-j", "link", "show", "eth0")
    return int(json.loads(told)[0]["stats64"]["rx"]["bytes"])


if __name__ == "__main__":
    sys.exit(main())
