"""The functions of a job's code for a causal language model, whose folder is ``base``."""

import inspect
import json
import math
import sys
import zlib
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from .packing import MicroBatch, micro_batches
from .row_counts import RowCounts, RowLog
from .samples import IGNORED, Sample, SampleReader, SequenceTooLong, TokenBeyondVocabulary

SEQUENCE = 2048
"""Default for texts and chats, if the model has that many positions."""
MICRO_BATCH_TOKENS = {"cuda": 4096, "cpu": 512}
"""Defaults. A CPU gains no speed from more, and a site's default memory is small."""
BETAS = (0.9, 0.95)
"""Those of GPT-3 and Llama."""
WARMUP_SHARE = 0.05
WARMUP_STEPS_MAX = 1000
IDLE_ROWS_MIN = 16
"""Fewer rows may all be unusable by chance."""
LOSS_MAX = 700.0
"""The perplexity of a larger loss is no float."""

Data = dict[str, list[Any]]
"""``samples``, and for the log the numbers of the ``rows`` that they are made of."""


class NoSuchSetting(ValueError):
    """The model's configuration has no such key."""


class Recipe:
    """One job's training."""

    def __init__(self, settings: Mapping[str, Any], base: Path = Path("base")) -> None:
        """``settings``: ``[causal_lm]`` of the job file with its defaults, as ``settings.json`` has it.

        It checks all that needs no weights, so that mistakes show even on a machine that cannot hold the model.
        """
        self._settings, self._base = settings, base
        self.tokenizer: Any = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
        self.tokenizer.chat_template = settings["chat_template"] or self.tokenizer.chat_template
        self._config = self._read_config()
        text_config = self._config.get_text_config()
        positions, sequence = getattr(text_config, "max_position_embeddings", None), settings["sequence"]
        if positions and sequence and sequence > positions:
            raise SequenceTooLong(f"sequence is {sequence}, and the model has {positions} positions; lower it")
        if settings["from_scratch"] and len(self.tokenizer) > text_config.vocab_size:
            raise TokenBeyondVocabulary(
                f"the tokenizer has {len(self.tokenizer)} tokens, and vocab_size is {text_config.vocab_size}; raise it"
            )
        self._sequence: int = sequence or min(positions or SEQUENCE, SEQUENCE)
        row_tokens_max = None if sequence else (positions or sys.maxsize) + 1
        self._reader = SampleReader(
            self.tokenizer,
            settings["columns"],
            text_config.vocab_size,
            self._sequence,
            row_tokens_max,
            settings["tools_column"].casefold(),
        )
        self._takes_positions = False
        self._row_log, self._has_begun = RowLog(), False
        self._read_rows = RowCounts()
        self._idle_rows: RowCounts | None = None
        """Those of a shared dataset that were read since the job began; None once one of them was learned from."""

    def _read_config(self) -> Any:
        config = AutoConfig.from_pretrained(self._base, trust_remote_code=False)
        if not (changes := self._settings["config"]):
            return config
        for key in changes:
            if not hasattr(config, key):
                raise NoSuchSetting(f"causal_lm.config has {key!r}, which {type(config).__name__} lacks; correct it")
        # From the file, so that the class derives again what the file leaves out, such as the size of a head.
        written = json.loads((self._base / "config.json").read_bytes())
        return type(config).from_dict(written | {config.attribute_map.get(key, key): changes[key] for key in changes})

    def model(self) -> nn.Module:
        """Build the model. What is trained is float32, because bfloat16 would round small steps away."""
        settings = self._settings
        options: dict[str, Any] = {"dtype": torch.float32, "trust_remote_code": False}
        if settings["lora_rank"] and self._is_bfloat16("cuda" if torch.cuda.is_available() else "cpu"):
            options["dtype"] = torch.bfloat16
        model: Any
        if settings["from_scratch"]:
            model = AutoModelForCausalLM.from_config(self._config, **options)
        else:
            model, report = AutoModelForCausalLM.from_pretrained(self._base, output_loading_info=True, **options)
            if missing := sorted(report["missing_keys"]):
                raise ValueError(f"the base lacks {missing[0]}, which would stay random; name a causal language model")
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        if settings["gradient_checkpointing"]:
            model.activation_checkpointing_enable()
        if settings["lora_rank"]:
            from .lora import with_lora  # noqa: PLC0415 - only such a job brings it

            model = with_lora(model, settings)
        built: nn.Module = model
        return built

    def load(self, table: Any) -> Data:
        """Return the samples of a table.

        A site's own rows and those for validation come before the first step. A later table is one batch of a shared
        dataset, whose rows may all be unusable by chance.
        """
        samples, counts = self._reader.read(table)
        self._row_log.write(counts, table.place)
        self._read_rows.include(counts)
        self._read_rows.require_usable(self._settings["unusable_share"], is_sample=self._has_begun)
        if not self._has_begun:
            counts.require_some_sample()
        elif self._idle_rows is not None:
            self._idle_rows.include(counts)
        table.report_rows(skipped=counts.skipped, cut=counts.cut)
        return {"samples": samples, **({"rows": table.sample_ids.tolist()} if self._settings["log_samples"] else {})}

    def train(self, model: nn.Module, data: Any, run: Any) -> None:
        """Make a step of AdamW for each batch. Its loss is the mean over the tokens of all processes."""
        self._has_begun = True
        if run.round == 1:
            self._idle_rows = RowCounts()
        model = run.parallelize(model, shard=self._settings["fsdp"])
        optimizer = run.keep("optimizer", lambda: self._make_optimizer(model, run.device))
        for number, batch in enumerate(run.batches(data)):
            parts, tokens = self._divide(batch["samples"], run)
            rate = self._settings["learning_rate"] * self.rate_share(run.step, run.progress)
            for part in parts:
                is_local = part is not parts[-1] and isinstance(model, nn.parallel.DistributedDataParallel)
                with model.no_sync() if is_local else nullcontext():
                    summed = self._sum_losses(model, part, run.device)
                    # DDP and FSDP take the mean of the processes' gradients.
                    (summed * (run.processes / tokens)).backward()
                if part.tokens:
                    run.report(loss=summed / part.tokens, tokens=part.tokens)
            if parts:
                self._idle_rows = None
                nn.utils.clip_grad_norm_(model.parameters(), self._settings["gradient_norm_max"])
                for group in optimizer.param_groups:
                    group["lr"] = rate
                optimizer.step()
                optimizer.zero_grad()
            if self._settings["log_samples"]:
                _log_samples(batch, number, rate, run)
        if self._idle_rows is not None and self._idle_rows.rows >= IDLE_ROWS_MIN:
            self._idle_rows.require_some_sample()

    def evaluate(self, model: nn.Module, data: Data, run: Any) -> dict[str, float]:
        """Return the mean loss of the held-out tokens, and its perplexity."""
        model = run.parallelize(model, shard=self._settings["fsdp"])
        parts, tokens = self._divide(data["samples"][run.rank :: run.processes], run)
        if not tokens:
            return {}
        summed = sum(float(self._sum_losses(model, part, run.device)) for part in parts)
        loss = sum(losses for (losses,) in _gather([summed], run)) / tokens
        return {"loss": loss, "perplexity": math.exp(min(loss, LOSS_MAX))}

    def rate_share(self, step: int, progress: float) -> float:
        """Return the share of the learning rate: a linear warm-up, times a cosine over the job's ``progress``."""
        warmup_steps, final = self._settings["warmup_steps"], self._settings["final_rate_share"]
        if warmup_steps is None:
            warmed = max((step + 1) / WARMUP_STEPS_MAX, progress / WARMUP_SHARE)
        else:
            warmed = (step + 1) / max(1, warmup_steps)
        return float(min(1.0, warmed) * (final + (1 - final) * (1 + math.cos(math.pi * progress)) / 2))

    def _make_optimizer(self, model: nn.Module, device: torch.device) -> torch.optim.Optimizer:
        """Biases and the scales of norms get no weight decay."""
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        groups: list[dict[str, Any]] = [
            {"params": [weight for weight in trained if weight.dim() > 1]},
            {"params": [weight for weight in trained if weight.dim() <= 1], "weight_decay": 0.0},
        ]
        decay = self._settings["weight_decay"]
        return torch.optim.AdamW(groups, betas=BETAS, weight_decay=decay, fused=device.type == "cuda")

    def _divide(self, samples: Sequence[Sample], run: Any) -> tuple[list[MicroBatch], int]:
        """Return this process's micro-batches, as many as each other one has, and the tokens of all processes."""
        # A model that ignores positions sees earlier samples in its sequence. That is usual for texts, but not chats.
        is_packed = all(sample.is_learned is None for sample in samples)
        tokens_max = self._settings["micro_batch_tokens"] or MICRO_BATCH_TOKENS[run.device.type]
        parts = micro_batches(samples, self._sequence if is_packed else 0, tokens_max)
        counts, tokens = zip(*_gather([len(parts), sum(part.tokens for part in parts)], run), strict=True)
        return parts + [MicroBatch.empty() for _ in range(int(max(counts)) - len(parts))], int(sum(tokens))

    def _sum_losses(self, model: nn.Module, part: MicroBatch, device: torch.device) -> Tensor:
        positions = {"position_ids": part.positions.to(device)} if self._takes_positions else {}
        with torch.autocast(device.type, torch.bfloat16, enabled=self._is_bfloat16(device.type)):
            logits = model(input_ids=part.inputs.to(device), use_cache=False, **positions).logits
        targets = part.targets.to(device).flatten()
        return nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets, ignore_index=IGNORED, reduction="sum")

    def _is_bfloat16(self, device_type: str) -> bool:
        if precision := self._settings["precision"]:
            return bool(precision == "bf16")
        return device_type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)


def _gather(numbers: list[float], run: Any) -> list[list[float]]:
    """Return the numbers of each process."""
    if run.processes == 1:
        return [numbers]
    device = "cpu" if "cpu:" in distributed.get_backend_config() else run.device
    every = torch.zeros(run.processes, len(numbers), dtype=torch.float64, device=device)
    every[run.rank] = every.new_tensor(numbers)
    distributed.all_reduce(every)
    return every.tolist()


def _log_samples(batch: Data, number: int, rate: float, run: Any) -> None:
    """``number``: of the batch in its attempt. A site may begin a round several times, at any global step."""
    checksum = zlib.crc32(b"".join(sample.tokens.numpy().tobytes() for sample in batch["samples"]))
    line = {
        "round": run.round,
        "batch": number,
        "step": run.step,
        "epoch": run.epoch,
        "progress": round(run.progress, 6),
        "rate": rate,
        "is_early": run.is_early,
        "is_restarted": run.is_restarted,
        "samples": batch["rows"],
        "crc32": checksum,
    }
    sys.stdout.write(f"{json.dumps(line)}\n")
