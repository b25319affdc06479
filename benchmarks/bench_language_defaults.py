"""Text generation by the clock, with default settings on an idle machine: a site beside llama.cpp's server.

Run: make bench-language_defaults       (or: python benchmarks/bench_language_defaults.py [--rounds 5])
Installs llama.cpp into .cache, and compiles its kernels for this processor, which needs cmake and g++.

The model is SmolLM2-135M-Instruct: pushed without options, and in Q8_0, which agrees with the original as often.
Both servers get the same requests over HTTP and take turns. No prompt is cached, and the tokens that end an answer are
forbidden. The last rows show what a site leaves of the machine: how much CPU time a busy loop gets for each core but
one while it generates.

ONNX Runtime's kernel for matrices of 8 bits (``MatMulNBits``) takes 83 to 90 % of the model's time in all three cases,
and attention most of the rest.
"""

import json
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import harness
import psutil
from daemon_cluster import found, new_address, running, scratch, wait_for
from llama_cpp_files import native, smollm_gguf
from report import Row, publish, row
from smollm import smollm

STORY = (
    "The site manager of a small factory reads the night report. A pump stopped at two, "
    "and the gate was opened three times. "
)
STORIES = 38
"""They have about 1,000 tokens."""
TOKENS, STREAMS = 128, 4
PAUSE_S = 0.2
"""The other server's threads stop spinning."""
PEER = "llama-server"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds, model, host = parser.parse_args().rounds, smollm(), new_address()
    peer = [*native(PEER), "-m", smollm_gguf("Q8_0"), "--host", host, "--port", "8090", "--offline"]
    with scratch() as folder, started(peer):
        site = found(folder, "site", extra="[discovery]\nmdns = false")
        with running(site):
            site.start().wait_ready().cli("model", "push", str(model), "--name", "smol")
            urls = f"http://{site.http}", f"http://{host}:8090"
            for url in urls:
                wait_for(lambda url=url: complete(url, STORY * 4, 8), what=f"{url} answers")
            rows = [*compared(urls, rounds), *beside_others(urls[0])]
    publish("language_defaults", {"": rows})
    return 0


@contextmanager
def started(command: list[object]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*map(str, command)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def complete(url: str, prompt: str, tokens: int) -> dict[str, int]:
    body = {
        "model": "smol",
        "prompt": prompt,
        "max_tokens": tokens,
        "temperature": 0,
        "logit_bias": {"0": -100, "2": -100},
    }
    request = urllib.request.Request(
        f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with OPENER.open(request, timeout=120) as answer:
        usage: dict[str, int] = json.load(answer)["usage"]
    assert usage["completion_tokens"] == tokens
    return usage


def one_stream(url: str, turn: int) -> int:
    return complete(url, f"{turn}. Once", TOKENS)["completion_tokens"]


def streams(url: str, turn: int) -> int:
    with ThreadPoolExecutor(STREAMS) as pool:
        answers = pool.map(lambda at: complete(url, f"{at}{turn}. Once", TOKENS // 2), range(STREAMS))
        return sum(answer["completion_tokens"] for answer in answers)


def long_prompt(url: str, turn: int) -> int:
    return complete(url, f"{turn}: {STORY * STORIES}", 1)["prompt_tokens"]


def rate(work: Callable[[str, int], int], url: str, turn: int) -> float:
    time.sleep(PAUSE_S)
    began = time.perf_counter()
    return work(url, turn) / (time.perf_counter() - began)


def compared(urls: tuple[str, str], rounds: int) -> Iterator[Row]:
    for name, work, factor in (
        ("one stream", one_stream, 1),
        (f"{STREAMS} streams together", streams, 1.3),
        ("a prompt of 1,000 tokens", long_prompt, 1),
    ):
        ours, theirs = zip(*([rate(work, url, turn) for url in urls] for turn in range(rounds)), strict=True)
        peer = statistics.median(theirs)
        yield row(name, ours, "tokens/s", factor * peer, is_least=True, others={PEER: theirs})


def beside_others(url: str) -> list[Row]:
    with ExitStack() as stack:
        loops = [
            psutil.Process(stack.enter_context(started([sys.executable, "-c", "while True: pass"])).pid)
            for _ in range(max(1, len(psutil.Process().cpu_affinity()) - 1))
        ]
        began, before = time.perf_counter(), sum(loop.cpu_times().user for loop in loops)
        speed = rate(one_stream, url, 99)
        got_s = sum(loop.cpu_times().user for loop in loops) - before
        share = 100 * got_s / len(loops) / (time.perf_counter() - began)
    return [
        row("one stream beside busy loops", speed, "tokens/s"),
        row("share of a core that each loop gets", share, "%", 90, is_least=True),
    ]


if __name__ == "__main__":
    raise SystemExit(main())
