"""A billion parameters in the built-in engine, with 8 and with 16 bits, beside ``generate`` of transformers."""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from gpu_models import END_TOKEN, VOCABULARY, provide
from gpu_record import GpuWatch, Trial, in_own_process
from gpu_sites import push, running_sites

from agent.cli.doctor.gpu.temporary_site import TemporarySite
from agent.foundation.errors import AtollError

PRECISIONS = ("int8", "fp16")
STREAMS = (1, 8, 64)
PROMPT_TOKENS, LONG_PROMPT_TOKENS = 32, 3000
ANSWER_TOKENS, TINY_ANSWER_TOKENS = 64, 4


def measure(trial: Trial) -> None:
    record, folder, watch = trial.record, provide(trial, "llama"), GpuWatch()
    tokens = TINY_ANSWER_TOKENS if trial.is_tiny else ANSWER_TOKENS
    with running_sites(trial, {}) as (site,):
        for name in PRECISIONS:
            with record.attempt(name):
                push(trial, site, name, folder, "--no-check", "--precision", name)
                _ask(site, watch, name, 1, PROMPT_TOKENS, TINY_ANSWER_TOKENS)  # it warms up
                for count in STREAMS:
                    record.add_figures(
                        f"{name}, {count} at once", _ask(site, watch, name, count, PROMPT_TOKENS, tokens)
                    )
                figures = _ask(site, watch, name, 1, LONG_PROMPT_TOKENS, 1)
                record.add_figures(f"{name}, a prompt of {LONG_PROMPT_TOKENS} tokens", {"s": figures["s"]})
    with record.attempt("transformers, tokens/s"):
        record.add_figures("transformers, tokens/s", in_own_process(_generate, folder, trial.device, tokens))


def _ask(site: TemporarySite, watch: GpuWatch, model: str, count: int, prompt: int, answer: int) -> dict[str, Any]:
    """Send ``count`` requests at once; ``prompt`` and ``answer``: their tokens."""
    refusals: list[AtollError] = []

    def complete(_: int) -> int:
        # No cache knows the prompt, and the answer cannot end early.
        request = {"model": model, "prompt": secrets.token_hex(prompt // 2), "logit_bias": {END_TOKEN: -100}}
        try:
            usage = site.ask("/v1/completions", request | {"max_tokens": answer, "temperature": 0})["usage"]
        except AtollError as error:
            refusals.append(error)
            return 0
        return int(usage["completion_tokens"])

    began = time.monotonic()
    with ThreadPoolExecutor(count) as threads:
        tokens = sum(threads.map(complete, range(count)))
    seconds = time.monotonic() - began
    if len(refusals) == count:
        raise refusals[0]
    figures = {"tokens/s": round(tokens / seconds), "s": round(seconds, 2), "GPU busy": watch.busy_share(began)}
    return figures | ({"failed": len(refusals), "first error": str(refusals[0])} if refusals else {})


def _generate(folder: Path, device: str, tokens: int) -> dict[str, int]:
    """In bfloat16, with all texts in one batch."""
    import torch
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).to(device)

    def count_tokens_per_s(rows: int) -> int:
        began = time.perf_counter()
        prompts = torch.randint(END_TOKEN + 1, VOCABULARY, (rows, PROMPT_TOKENS), device=device)
        model.generate(prompts, max_new_tokens=tokens, min_new_tokens=tokens, do_sample=False).cpu()
        return round(rows * tokens / (time.perf_counter() - began))

    # The first call with each shape plans its kernels.
    return {f"{rows} at once": max(count_tokens_per_s(rows) for _ in range(2)) for rows in (STREAMS[0], STREAMS[-1])}
