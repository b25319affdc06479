"""A job file with the recipe causal-lm becomes a job with code, and its mistakes show before it is submitted."""

import json
from pathlib import Path

import pytest

from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.code_recipes import find_code_recipe
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import parse_bundle, words
from agent.logic.federation.job_spec_causal_lm_keys import METRICS
from agent.logic.federation.job_spec_code_recipes import with_recipe_code
from agent.logic.training.safetensors_header import parse_tensor_file

JOB = {"name": "lm", "dataset": "shared:corpus", "recipe": "causal-lm", "base": "model"}
SCRATCH = {"from_scratch": True}


def settings_of(code):
    return next(json.loads(file.content) for file in code.files if file.path == "settings.json")


@pytest.fixture
def job_file(tmp_path) -> Path:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text('{"model_type": "gpt2", "n_positions": 64}')
    (tmp_path / "model/tokenizer.json").write_text("{}")
    return tmp_path / "job.toml"


def prepare(job_file, **keys):
    spec = parse_job_file(JOB | keys)
    with prepared_base(spec, job_file, make_bundle(spec, job_file)) as (code, base):
        return spec, code, parse_tensor_file(base.content.head)


@pytest.mark.parametrize(
    ("table", "rate", "share", "has_peft"),
    [({}, 2e-5, "*", False), (SCRATCH, 4e-4, "*", False), ({"lora_rank": 8}, 2e-4, "*lora_*", True)],
)
def test_the_defaults_depend_on_what_is_trained(table, rate, share, has_peft):
    spec = parse_job_file(JOB | {"causal_lm": table})
    assert (spec.outer, spec.outer_rate, spec.outer_momentum, spec.round_steps) == ("nesterov", 0.7, 0.9, 100)
    code = make_bundle(spec, Path("job.toml"))
    assert (settings_of(code)["learning_rate"], code.share) == (rate, (share,))
    assert any(need.startswith("peft") for need in code.needs) == has_peft
    assert all(name in words(code) for name in METRICS)
    assert parse_bundle(code.packed()) == code


@pytest.mark.parametrize("outer", ["none", "adam"])
def test_another_outer_optimizer_keeps_its_own_rate(outer):
    assert parse_job_file(JOB | {"outer": outer}).outer_rate is None


def test_the_site_gets_no_key_of_the_recipe():
    assert not {"recipe", "causal_lm"} & with_recipe_code(JOB | {"causal_lm": SCRATCH}).keys()


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"base": ""}, "needs a model or its configuration"),
        ({"share": ["*"]}, "share does not go with the recipe causal-lm"),
        ({"best": "loss"}, 'best must be "-loss"'),
        ({"dataset": "own", "privacy": {"epsilon": 3}}, "epsilon does not go with the recipe"),
        ({"causal_lm": 3}, "causal_lm"),
        ({"causal_lm": {"lora_rnak": 8}}, "lora_rank"),
        ({"causal_lm": {"sequence": 0}}, "sequence is 0"),
        ({"causal_lm": SCRATCH | {"lora_rank": 8}}, "would leave the weights random"),
        ({"causal_lm": {"lora_alpha": 8}}, "does nothing without lora_rank"),
        ({"causal_lm": {"config": {"n_layer": 2}}}, "needs from_scratch"),
        ({"causal_lm": {"text_column": "a", "messages_column": "b"}}, "trains on one column"),
        ({"causal_lm": {"fsdp": True}}, "does nothing without processes"),
        ({"dataset": "own", "causal_lm": {"log_samples": True}}, "needs a shared dataset"),
    ],
)
def test_keys_that_the_recipe_cannot_follow_are_refused(keys, told):
    with pytest.raises(UsageError, match=told):
        parse_job_file(JOB | keys)


def test_a_folder_without_weights_is_a_base_only_if_the_job_says_so(job_file):
    assert [*prepare(job_file, causal_lm=SCRATCH)[2].tensors] == ["atoll.file/tokenizer.json"]
    with pytest.raises(UsageError, match=r"no weights.*from_scratch"):
        prepare(job_file)


@pytest.mark.parametrize(("lacking", "told"), [("tokenizer.json", "no tokenizer"), ("config.json", "no config.json")])
def test_an_incomplete_base_is_refused(job_file, lacking, told):
    (job_file.parent / "model" / lacking).unlink()
    with pytest.raises(UsageError, match=told):
        prepare(job_file, causal_lm=SCRATCH)


def test_an_architecture_that_sites_cannot_serve_is_refused_without_building_it(job_file):
    with pytest.raises(UsageError, match=r"cannot publish.*gpt2.*llama"):
        prepare(job_file, causal_lm=SCRATCH, publish="lm")


@pytest.mark.parametrize(
    ("columns", "sequence", "told", "remedy"),
    [
        ({"Body": "text"}, 0, "and has body", {"text_column": "Body"}),
        ({"text": "text", "input_ids": "nested"}, 0, "exactly one", {"tokens_column": "input_ids"}),
        ({"text": "integer", "title": "text"}, 0, "holds no text", {"text_column": "title"}),
        ({"messages": "nested"}, 0, "no chat template", {"chat_template": "chat.jinja"}),
        ({}, 66, "66 tokens.*64 positions", {"sequence": 64}),
    ],
)
def test_a_shared_dataset_that_does_not_fit_is_refused_until_the_job_says_more(
    job_file, columns, sequence, told, remedy
):
    job_file.with_name("chat.jinja").write_text("{{ messages }}")
    spec, code, _ = prepare(job_file, causal_lm=SCRATCH)
    with pytest.raises(UsageError, match=told):
        find_code_recipe(spec).check_dataset(spec, code, columns, sequence)
    spec, code, _ = prepare(job_file, causal_lm=SCRATCH | remedy)
    find_code_recipe(spec).check_dataset(spec, code, columns, sequence)
