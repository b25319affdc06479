"""Text generation by a site's language worker, compared with onnxruntime-genai.

Run: make bench-language       (or: python benchmarks/bench_language.py [--model FOLDER])

The model is SmolLM2-135M-Instruct with 4-bit weights; its prompts have 127 tokens. Each engine has one thread. The
engines take turns every few tokens. Times are CPU time, so other load on the machine has little effect. A late request
is one that arrives while three others are generating. Atoll runs with the environment variables of a site's process.
``bench-language_defaults`` compares with llama.cpp.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any

import harness
from report import Row, publish, row
from smollm import download

PROMPT_TOKENS, TOKENS = 127, 32
SLICE = 4
"""Tokens that an engine generates before it is the next one's turn."""
STREAMS = (1, 4)
STORY = (
    "The site manager of a small factory reads the night report. A pump stopped at two, the cold room stayed below"
    " four degrees, and the gate was opened three times. The truck with spare parts is late because of snow. "
)
ATOLL, GENAI = "Atoll", "onnxruntime-genai"
LATE = "late"

Step = Callable[[], list[int]]
"""Runs the model once; returns the requests that got a token."""
Figures = dict[tuple[str, str], dict[str, list[float]]]
"""By task and name of the figure, what each engine took."""


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--model", type=Path, help="folder with the model; default: download it")
    parser.add_argument("--built", type=Path, help="folder that keeps the converted models")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--engine", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.engine:
        serve(given.engine[0], Path(given.engine[1]))
        return 0
    with tempfile.TemporaryDirectory() as scratch:
        built = build(given.model or download(), given.built or Path(scratch))
        rows = measure(built, given.rounds)
    publish("language", {"": rows})
    return 0


def build(model: Path, folder: Path) -> dict[str, Path]:
    """Convert the model as ``atoll model push --precision int4`` does, and with onnxruntime-genai's builder."""
    from agent.drivers.processes.converter_process import run_converter
    from agent.features.language.cli.language_conversion import EXPORTER
    from agent.features.language.workers.convert.model_builder import OPTIONS

    found = {ATOLL: folder / "atoll", GENAI: folder / "genai"}
    # onnxruntime-genai wants the scores of every prompt token.
    options = [option for option in OPTIONS if "prune" not in option]
    folder.mkdir(parents=True, exist_ok=True)
    if not found[ATOLL].exists():
        done = run_converter(EXPORTER, model, found[ATOLL], "int4", folder=folder.resolve())
        assert not done.failure, done.reason
    if not found[GENAI].exists():
        command = [sys.executable, "-m", "onnxruntime_genai.models.builder", "-i", model, "-o", found[GENAI]]
        command += ["-c", folder / "cache", "-p", "int4", "-e", "cpu", "--extra_options", "algo_config=rtn_last"]
        environment = os.environ | {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO", "ORT_DISABLE_TELEMETRY": "1"}
        subprocess.run([*command, *options], check=True, capture_output=True, env=environment, cwd=harness.ROOT)
    return found


# --- one engine, in a process of its own ------------------------------------------------------------
def serve(engine: str, path: Path) -> None:
    """Answer each line of stdin with what it took: prompts, which may begin with ``LATE``, or a number of steps."""
    begin = {ATOLL: own, GENAI: genai}[engine](path)
    step: Step = list
    for line in sys.stdin:
        asked = json.loads(line)
        if isinstance(asked, int):
            took = generate(step, asked)
        elif asked[0] == LATE:
            took = late_round(begin, asked[1:])
        else:
            step, took = read(begin, asked)
        print(json.dumps(took), flush=True)


def read(begin: Callable[[list[int]], tuple[int, Step]], prompts: list[list[int]]) -> tuple[Step, dict[str, float]]:
    """Read prompts; return milliseconds of processor time until the first token."""
    started, waiting, step, first_ms = time.process_time(), set[int](), list, 0.0
    for prompt in prompts:
        number, step = begin(prompt)
        waiting.add(number)
    while waiting:
        waiting -= set(step())
        if not first_ms and len(waiting) < len(prompts):
            first_ms = 1000 * (time.process_time() - started)
    return step, {"first_ms": first_ms}


def generate(step: Step, steps: int) -> dict[str, float]:
    """Return milliseconds of processor time for each token."""
    started = time.process_time()
    tokens = sum(len(step()) for _ in range(steps))
    return {"token_ms": 1000 * (time.process_time() - started) / tokens} if tokens else {}


def late_round(begin: Callable[[list[int]], tuple[int, Step]], prompts: list[list[int]]) -> dict[str, float]:
    """Return milliseconds until the first token of the last prompt, which comes while the others generate."""
    *early, late = prompts
    waiting = set[int]()
    for prompt in early:
        number, step = begin(prompt)
        waiting.add(number)
    while waiting:
        waiting -= set(step())
    started = time.process_time()
    number, step = begin(late)
    while number not in step():
        pass
    late_ms = 1000 * (time.process_time() - started)
    for _ in range(TOKENS):  # the others end
        step()
    return {"late_ms": late_ms}


def own(folder: Path) -> Callable[[list[int]], tuple[int, Step]]:
    import mmap

    from agent.features.language.workers.generation.decoder import Decoder
    from agent.features.language.workers.generation.text_generation import TextGeneration

    with (folder / "model.onnx.data").open("rb") as file:
        weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    config = json.loads((folder / "genai_config.json").read_text())["model"]
    decoder = Decoder(
        (folder / "model.onnx").read_bytes(),
        weights,
        context_max=config["context_length"],
        head_size=config["decoder"]["head_size"],
        rows=max(STREAMS),
        threads=1,
        cache_bytes=2 << 30,
    )
    under_way: dict[Any, int] = {}
    generation = TextGeneration(decoder)

    def begin(prompt: list[int]) -> tuple[int, Step]:
        nonlocal generation
        if len(under_way) == max(STREAMS) or prompt[0] in under_way.values():
            generation = TextGeneration(decoder)  # it knows no prompt, so every round computes them
            under_way.clear()
        under_way[generation.join(prompt)] = prompt[0]
        return prompt[0], step

    def step() -> list[int]:
        found = []
        for sequence, scores in generation.step():
            sequence.tokens.append(int(scores.argmax()))
            found.append(under_way[sequence])
        return found

    return begin


def genai(folder: Path) -> Callable[[list[int]], tuple[int, Step]]:
    import numpy as np
    import onnxruntime_genai as og

    config = og.Config(str(folder))
    options = {"model": {"decoder": {"session_options": {"intra_op_num_threads": 1}}}}
    config.overlay(json.dumps(options))
    engine = og.Engine(og.Model(config))
    events, token = engine.create_event_buffer(64), int(og.EngineEventFlags.TOKEN.value)
    under_way: list[tuple[Any, int]] = []

    def begin(prompt: list[int]) -> tuple[int, Step]:
        if not engine.has_pending_requests():
            for request, _ in under_way:
                request.close()
            under_way.clear()
        options = og.RequestOptions()
        options.set_max_session_tokens(len(prompt) + TOKENS + 8)
        request = engine.create_request(options=options)
        turn = og.TurnOptions(request)
        turn.set_max_generated_tokens(TOKENS)
        turn.set_min_generated_tokens(TOKENS)
        turn.set_do_sample(False)
        request.begin_turn(np.array(prompt, np.int32), turn)
        under_way.append((request, prompt[0]))
        return prompt[0], step

    def step() -> list[int]:
        found = [event for event in engine.run(events) if int(event.flags) & token]
        return [next(number for request, number in under_way if request == event.request) for event in found]

    return begin


# --- all engines in turn ----------------------------------------------------------------------------
def ask(engine: subprocess.Popen[str], asked: Any) -> dict[str, float]:
    """Return what a question to ``serve`` took."""
    assert engine.stdin is not None
    assert engine.stdout is not None
    engine.stdin.write(json.dumps(asked) + "\n")
    engine.stdin.flush()
    found: dict[str, float] = json.loads(engine.stdout.readline())
    return found


def take_turns(built: dict[str, Path], tasks: dict[str, list[Any]], rounds: int) -> Figures:
    """Give each task to all engines; they take turns, because other work on the machine comes and goes."""
    from agent.wire.model_kinds import HUGE_PAGES

    found: Figures = defaultdict(lambda: defaultdict(list))
    environments = {ATOLL: os.environ | {"GLIBC_TUNABLES": HUGE_PAGES}}
    with ExitStack() as running:
        engines = {
            engine: running.enter_context(
                subprocess.Popen(
                    [sys.executable, __file__, "--engine", engine, str(path)],
                    text=True,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    env=environments.get(engine),
                )
            )
            for engine, path in built.items()
        }
        for number in range(rounds + 1):
            for task, prompts in tasks.items():
                slices = 0 if task == LATE else TOKENS // SLICE
                for asked, name in product((prompts, *[SLICE] * slices), engines):
                    for figure, value in ask(engines[name], asked).items():
                        if number:  # the first round warms up
                            found[task, figure][name].append(value)
        for engine in engines.values():
            assert engine.stdin is not None
            engine.stdin.close()
    return found


def measure(built: dict[str, Path], rounds: int) -> list[Row]:
    import llguidance

    tokens = llguidance.LLTokenizer((built[GENAI] / "tokenizer.json").read_text())
    texts = [tokens.tokenize_str(f"{number} {STORY * 4}")[:PROMPT_TOKENS] for number in range(8)]
    tasks = {"1 stream": texts[:1], "4 streams": texts[:4], LATE: [LATE, *texts[4:8]]}
    found = take_turns(built, tasks, rounds)
    alone_ms = statistics.median(found["1 stream", "first_ms"][ATOLL])
    rows = []
    for task, figure, text in (
        ("1 stream", "first_ms", "processor time of the first token after 127, 1 stream"),
        (LATE, "late_ms", "processor time of the first token after 127, beside 3 streams"),
        ("1 stream", "token_ms", "processor time of each token, 1 stream"),
        ("4 streams", "token_ms", "processor time of each token, 4 streams"),
    ):
        values = found[task, figure]
        other = statistics.median(values[GENAI])
        goal = 1.5 * alone_ms if task == LATE else other
        rows.append(row(text, values[ATOLL], "ms", goal, others={GENAI: other}))
    return rows


if __name__ == "__main__":
    raise SystemExit(main())
