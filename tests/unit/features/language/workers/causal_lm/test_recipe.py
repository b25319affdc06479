"""The recipe in a trainer gives the weights and losses of a plain loop with transformers and peft."""

import json
import math
import os
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.code_recipes import with_recipe_name
from agent.drivers.training.job_files import parse_job_file
from agent.features.language.workers.causal_lm.lora import with_lora
from agent.features.language.workers.causal_lm.recipe import Recipe
from agent.foundation.ids import Digest, JobId
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    InitialiseRequest,
    LoadRequest,
    LocalData,
    PrepareRequest,
    TrainRequest,
)
from agent.workers.bundles.bundle_module import forget_modules
from agent.workers.training.trainer import CODE_PREFIX, Trainer
from tests.unit.workers.tiny_bases import tiny_base
from tests.unit.workers.training.rounds_bench import restored_torch  # noqa: F401

ROUNDS, STEPS, RATE = 2, 2, 0.01
TEXTS = {
    "train": ["one", "two words", "the third text is longer than the others", "4", "five, five", "six"],
    "val": ["seven and eight", "nine"],
}
JOB = {"name": "lm", "dataset": "texts", "recipe": "causal-lm", "base": "model", "learning_rate": RATE}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a trainer whose every batch has all texts, and writes the first parameters."""
    tiny_base(tmp_path / "model", "llama")
    for role, texts in TEXTS.items():
        (tmp_path / "data" / role).mkdir(parents=True)
        for number, text in enumerate(texts):
            (tmp_path / "data" / role / f"{number}.txt").write_text(text)
    source = tmp_path / f"{CODE_PREFIX}{os.getpid()}"
    (source / "base").mkdir(parents=True)
    monkeypatch.chdir(source)
    monkeypatch.syspath_prepend(source)

    def start(table, **keys):
        spec = parse_job_file(JOB | {"rounds": ROUNDS, "round_steps": STEPS, "causal_lm": table} | keys)
        with prepared_base(spec, tmp_path / "job.toml", make_bundle(spec, tmp_path / "job.toml")) as (code, base):
            (tmp_path / "bundle").write_bytes(code.packed())
            weights = base.path.rename(source / "base/model.safetensors")
        job, trainer = spec.with_code(Digest(bytes(32))).job(identifier=JobId("lm"), committee=()), Trainer(tmp_path)
        ask(
            trainer,
            PrepareRequest(with_recipe_name(job, spec), LocalData(str(tmp_path / "data"))),
            tmp_path / "bundle",
            weights,
        )
        ask(trainer, LoadRequest())
        ask(trainer, InitialiseRequest("0"))
        return trainer

    yield start
    forget_modules(source)
    assert "causal_lm" not in sys.modules


def ask(trainer, request, *files):
    descriptors = [os.open(file, os.O_RDONLY) for file in files]
    try:
        return trainer.answer(request, descriptors)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def padded(folder, texts):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, pad_token="<unk>")
    batch = tokenizer([f"{text}</s>" for text in texts], padding=True, return_tensors="pt")
    return {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


@pytest.mark.parametrize(
    "table",
    [
        {"micro_batch_tokens": 20},
        {"from_scratch": True, "config": {"intermediate_size": 32}, "gradient_checkpointing": True},
        {"lora_rank": 4},
    ],
    ids=["checkpoint", "configuration", "lora"],
)
def test_two_rounds_equal_one_plain_loop(start, tmp_path, table):
    trainer, folder = start(table | {"warmup_steps": 2}), tmp_path / "model"
    config = transformers.AutoConfig.from_pretrained(folder, **table.get("config", {}))
    if "from_scratch" in table:
        model = transformers.AutoModelForCausalLM.from_config(config)
    else:
        model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    if "lora_rank" in table:
        model = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_alpha=8, target_modules="all-linear"))
    if table.keys() & {"from_scratch", "lora_rank"}:  # random weights
        assert not model.load_state_dict(load_file(tmp_path / "0"), strict=False).unexpected_keys
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    groups = [
        {"params": [weight for weight in trained if weight.dim() == 2], "weight_decay": 0.1},
        {"params": [weight for weight in trained if weight.dim() == 1], "weight_decay": 0.0},
    ]
    optimizer, batch = torch.optim.AdamW(groups, betas=(0.9, 0.95)), padded(folder, TEXTS["train"])
    for round_ in range(1, ROUNDS + 1):
        reply = ask(trainer, TrainRequest(round_, 5, str(round_)), tmp_path / str(round_ - 1))
        held_out, losses = model(**padded(folder, TEXTS["val"])).loss.item(), []
        assert dict(reply.metrics) == pytest.approx({"loss": held_out, "perplexity": math.exp(held_out)}, rel=1e-3)
        for step in range((round_ - 1) * STEPS, round_ * STEPS):
            cosine = 0.55 + 0.45 * math.cos(math.pi * step / (ROUNDS * STEPS))
            for group in optimizer.param_groups:
                group["lr"] = RATE * min(1, (step + 1) / 2) * cosine
            (loss := model(**batch).loss).backward()
            losses.append(loss.item())
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
        assert (reply.work.amount, reply.work.unit) == (STEPS * (batch["labels"][:, 1:] >= 0).sum(), "tokens")
        assert reply.work.loss == pytest.approx(sum(losses) / STEPS, rel=1e-4)
    found = load_file(tmp_path / str(ROUNDS))
    assert all("lora_" in name for name in found) == ("lora_rank" in table)
    torch.testing.assert_close(found, {name: model.state_dict()[name] for name in found}, rtol=0, atol=RATE / 50)


@pytest.mark.parametrize("table", [{}, {"lora_rank": 4}], ids=["full", "lora"])
def test_bfloat16_rounds_the_loss_but_not_the_weights(start, tmp_path, table):
    reply = ask(start(table, precision="bf16"), TrainRequest(1, 5, "1"), tmp_path / "0")
    exact = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert (
        1e-5 < abs(dict(reply.metrics)["loss"] - exact(**padded(tmp_path / "model", TEXTS["val"])).loss.item()) < 0.05
    )
    assert not any(tensor.equal(tensor.bfloat16().float()) for tensor in load_file(tmp_path / "1").values())


@pytest.mark.parametrize(
    ("table", "told"),
    [
        ({"sequence": 2000}, "SequenceTooLong.*1024 positions"),
        ({"from_scratch": True, "config": {"vocab_size": 100}}, "TokenBeyondVocabulary.*vocab_size is 100"),
        ({"from_scratch": True, "config": {"layers": 2}}, "NoSuchSetting.*'layers'"),
        ({"lora_rank": 4, "lora_targets": ["q_proj", "value"]}, "'value', which is no layer"),
        ({"text_column": "body"}, "NoSuchColumn.*body"),
    ],
)
def test_mistakes_show_before_the_first_round(start, table, told):
    with pytest.raises(AttemptFailed, match=told):
        start(table)


def test_a_tokenizer_that_sites_cannot_serve_is_refused_before_the_first_round(start, tmp_path):
    file = tmp_path / "model/tokenizer.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"decoder": None}))
    with pytest.raises(AttemptFailed, match=r"cannot serve it with its tokenizer.*decoder is none"):
        start({}, publish="lm")


def test_the_default_rate_warms_up_for_a_twentieth_of_the_job_or_1000_steps(start):
    start({})
    recipe = Recipe(json.loads(Path("settings.json").read_bytes()))
    shares = [recipe.rate_share(step, progress) for step, progress in [(9, 0.025), (499, 0.0), (200, 0.5), (400, 1.0)]]
    assert shares == pytest.approx([0.5, 0.5, 0.55, 0.1], abs=0.001)


def test_only_the_named_layers_get_an_adapter(tmp_path):
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_base(tmp_path, "llama"), dtype=torch.bfloat16)
    model = with_lora(base, {"lora_rank": 2, "lora_alpha": None, "lora_dropout": 0.0, "lora_targets": ["v_proj"]})
    trained = [(name.split(".")[-4], weight.dtype) for name, weight in model.named_parameters() if weight.requires_grad]
    assert trained == [("v_proj", torch.float32)] * 2


def test_code_in_the_base_does_not_run(start, tmp_path):
    config = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}
    (tmp_path / "model/config.json").write_text(json.dumps(config))
    (tmp_path / "model/own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    with pytest.raises(AttemptFailed, match="custom code"):
        start({})
    assert not (tmp_path / "ran").exists()
