"""A billion parameters in the recipe ``causal-lm`` beside plain PyTorch, and what a round costs beside its training.

Two sites share the GPU and a loopback link, so all their time without training is Atoll's own work.
"""

import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from gpu_models import VOCABULARY, provide
from gpu_record import GpuWatch, Result, Trial, in_own_process
from gpu_sites import running_sites

from agent.cli.doctor.gpu.temporary_site import LOAD_S, TemporarySite
from agent.wire.answers.jobs import JobDetails, JobLog

GOAL = 1.0
"""Of the compiled loop's tokens a second."""
ROUNDS = 2
"""The first one includes the warm-up."""
ROWS = {"train": 6000, "val": 16}
TIMED_STEPS = 3
LOOK_S = 0.5
LOOP_FIGURE = "compiled-loop.json"
"""In the shared folder, for the job's step."""
SMALL_UPDATES = "ranges = 2\nupdate_bits = 4\nresult_bits = 4\noverlap = 0.2"
JOB = """
name = "pretrain"
recipe = "causal-lm"
base = "base"
dataset = "shared:corpus"
rounds = {rounds}
round_seconds = {sizes.round_s}
batch = {sizes.batch}
sites_min = {sites}
{keys}

[causal_lm]
from_scratch = true
"""


@dataclass(frozen=True)
class Sizes:
    sequence: int
    batch: int
    """Rows of an optimizer's step."""
    micro_batch: int
    """Rows of a forward pass in the plain loops."""
    round_s: int
    exchanged: int
    """Parameters."""

    @staticmethod
    def choose(trial: Trial) -> "Sizes":
        return Sizes(64, 4, 2, 2, 1 << 20) if trial.is_tiny else Sizes(2048, 32, 8, 10, 1 << 30)


def measure_loops(trial: Trial) -> None:
    with trial.record.attempt("plain PyTorch"):
        in_own_process(_run_plain, trial, provide(trial, "llama"))


def _run_plain(trial: Trial, base: Path) -> None:
    import torch
    import transformers

    sizes, record = Sizes.choose(trial), trial.record
    record.add_figures("a round's arithmetic with 4 bits", {"s": _time_exchange(sizes.exchanged, trial.device)})
    with torch.device(trial.device):
        config = transformers.AutoConfig.from_pretrained(base)
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), 4e-4, fused=not trial.is_tiny)

    def compute_loss(hidden: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(model.lm_head(hidden).flatten(0, 1).float(), targets.flatten())

    def train(head: Callable[[torch.Tensor, torch.Tensor], torch.Tensor], steps: int) -> float:
        """Return the seconds that the steps take."""
        began = time.perf_counter()
        for _ in range(steps):
            for tokens in torch.randint(VOCABULARY, (sizes.batch, sizes.sequence + 1)).split(sizes.micro_batch):
                given = tokens.to(trial.device)
                with torch.autocast(trial.device, torch.bfloat16):
                    loss = head(model.model(input_ids=given[:, :-1], use_cache=False).last_hidden_state, given[:, 1:])
                loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            optimizer.zero_grad()
        model.lm_head.weight[0, 0].item()  # it waits for the GPU
        return time.perf_counter() - began

    def time_loop(head: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> dict[str, int]:
        warm_up_s = train(head, 1)
        tokens = TIMED_STEPS * sizes.batch * sizes.sequence
        return {"tokens/s": round(tokens / train(head, TIMED_STEPS)), "s of warm-up": round(warm_up_s)}

    record.add_figures("simple loop", time_loop(compute_loss))
    if trial.is_tiny:
        record.add("compiled loop", Result.NOT_MEASURED, "compiling for the CPU takes minutes")
        return
    for layer in model.model.layers:
        layer.compile()
    record.add_figures("compiled loop", figures := time_loop(torch.compile(compute_loss)))
    (trial.shared / LOOP_FIGURE).write_text(json.dumps(figures["tokens/s"]))


def _time_exchange(size: int, device: str) -> float:
    """One site's part: the change, error feedback, packing, two copies, the hash, unpacking, and Nesterov's step."""
    import torch

    trained, start, error, momentum = (torch.randn(size // 256, 256, device=device) for _ in range(4))
    packed = torch.empty(size // 256, 128, dtype=torch.uint8, pin_memory=device == "cuda")

    def exchange() -> float:
        began = time.perf_counter()
        error.add_(trained - start)
        steps = error.abs().amax(1, keepdim=True) / 7
        codes = (error / steps).round_()
        error.sub_(codes * steps)
        codes = (codes + 8).to(torch.uint8)
        packed.copy_(codes[:, ::2] | codes[:, 1::2] << 4)
        hashlib.sha256(packed.numpy()).digest()
        codes = packed.to(device)
        change = (torch.stack([codes & 15, codes >> 4], 2).flatten(1).float() - 8) * steps
        momentum.mul_(0.9).add_(change)
        start.add_(change.add_(momentum, alpha=0.9), alpha=0.7)[0, 0].item()
        return time.perf_counter() - began

    return round(min(exchange() for _ in range(2)), 2)


def measure_job(count: int, trial: Trial) -> None:
    """Train at ``count`` sites, and record each round when it is committed."""
    os.environ["PIP_NO_INDEX"] = "1"  # the sites have the recipe's packages, so the job need not bring them
    file = _write_job(trial, count)
    sections = {
        "training": {"gpu": -1 if trial.is_tiny else 0},
        "training.code": {"compile": True},
        "training.shared": {"code": "signers"},
    }
    with running_sites(trial, sections, count) as (site, *_):
        site.atoll("dataset", "push", str(file.with_name("corpus")), "--name", "corpus")
        began = time.monotonic()
        job_id = json.loads(site.atoll("job", "submit", str(file), "--json", limit_s=LOAD_S))["id"]
        trial.record.add_figures("submission", {"s": round(time.monotonic() - began, 1)})
        try:
            rate = _follow(trial, site, job_id)
        finally:
            (trial.record.folder / "job.log").write_text(JobLog.read(site.admin.get(f"/1/jobs/{job_id}/log")).log)
    if count == 1:
        loop = trial.shared / LOOP_FIGURE
        compiled = json.loads(loop.read_text()) if loop.exists() else None
        trial.record.add_ratio("Atoll while it trains, relative to the compiled loop", rate, compiled, GOAL)


def _write_job(trial: Trial, count: int) -> Path:
    folder, sizes = trial.record.folder, Sizes.choose(trial)
    shutil.copytree(provide(trial, "llama"), folder / "base", ignore=shutil.ignore_patterns("*.safetensors*"))
    (folder / "corpus").mkdir()
    for role, rows in ROWS.items():
        tokens = np.random.default_rng(rows).zipf(1.2, (rows, sizes.sequence + 1)) % VOCABULARY
        np.save(folder / "corpus" / f"{role}.npy", tokens.astype(np.uint16))
    file = folder / "job.toml"
    file.write_text(JOB.format(rounds=ROUNDS, sizes=sizes, sites=count, keys=SMALL_UPDATES if count > 1 else ""))
    return file


def _follow(trial: Trial, site: TemporarySite, job_id: str) -> float | None:
    """Return the tokens a second of the first site while it trains in the last round. The export is not awaited."""
    watch, began, recorded = GpuWatch(), time.monotonic(), 0
    activities: dict[str, str] = {}
    while True:
        job = JobDetails.read(site.admin.get(f"/1/jobs/{job_id}"))
        seconds = round(time.monotonic() - began)
        if (activity := job.activity or job.waiting_for) not in [*activities.values()][-1:]:
            activities[f"{seconds} s"] = activity
        trial.record.add_figures("course", {"GPU busy by second": watch.draw(began), "activities": activities})
        for done in job.rounds_done[recorded:]:
            figures = {"committed after s": seconds, "GB on the disk": _measure_disk_gb(site), **(done.training or {})}
            trial.record.add_figures(f"round {done.round}", figures)
        recorded = len(job.rounds_done)
        _require_training(trial, job)
        if recorded >= ROUNDS:
            last = job.rounds_done[-1].training
            return last.sites[0].per_s if last and last.sites else None
        time.sleep(LOOK_S)


def _require_training(trial: Trial, job: JobDetails) -> None:
    reasons = [participant.reason for participant in job.participants if participant.state == "withdrawn"]
    if reasons or job.state in ("failed", "cancelled"):
        raise RuntimeError(f"the job fails: {'; '.join(reasons) or job.reason}")
    if job.rounds_done and not job.gpu_sites and not trial.is_tiny:
        raise RuntimeError(f"the job trains on the CPU: {'; '.join(warning.text for warning in job.warnings)}")


def _measure_disk_gb(site: TemporarySite) -> float:
    blocks = 0
    for path in site.folder.rglob("*"):
        with suppress(FileNotFoundError):  # the site deletes files meanwhile
            blocks += path.lstat().st_blocks
    return round(blocks * 512 / 1e9, 1)
