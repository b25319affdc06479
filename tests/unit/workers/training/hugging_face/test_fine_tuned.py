"""A base folder in a trainer, with the real peft: what is loaded, merged, published and checked."""

import contextlib
import json
import os
from dataclasses import replace

import peft
import pytest
import torch
import transformers
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification

from agent.cli.jobs.base_folder_packing import packed_weights
from agent.cli.jobs.fine_tuned_folder import unpack_folder
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.training.trainer_messages import AttemptFailed, EvaluateReply
from agent.workers.training.base_model import BaseModel
from agent.workers.training.hugging_face.fine_tuned import FineTuned, published_kind
from agent.workers.training.hugging_face.publishing import check_publishable, check_published, write_published
from tests.unit.workers.tiny_bases import tiny_base

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning:peft")]
SHARE = ("*lora_*", "*modules_to_save*", "*trainable_tokens_*")
BUNDLE = CodeBundle("a.py", (SourceFile("a.py", b""),), classes=(Classes("label", ("x", "y", "z")),))
TOKENS = torch.arange(5, 25)[None]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """For each kind, a folder with ``base`` in it, sharded and in bfloat16, and its packed weights."""
    found = {kind: tmp_path_factory.mktemp(kind) for kind in ("llama", "bert")}
    for kind, source in found.items():
        with packed_weights(tiny_base(source / "base", kind, torch.bfloat16, "50KB")).open() as content:
            (source / "packed").write_bytes(content.read())
    return found


def built(source, *, reads=True, share=SHARE, dtype=torch.float32, config=None, **lora):
    """Build a model as a job's code and the trainer do."""
    torch.manual_seed(2)
    is_generator = source.name.startswith("llama")
    kind = AutoModelForCausalLM if is_generator else AutoModelForSequenceClassification
    settings = AutoConfig.from_pretrained(source / "base", **{} if is_generator else {"num_labels": 3})
    if reads:
        model = kind.from_pretrained(source / "base", config=settings, dtype=dtype, ignore_mismatched_sizes=True)
    else:
        model = kind.from_config(settings, dtype=dtype)
    lora = {"target_modules": "all-linear", "task_type": "CAUSAL_LM" if is_generator else "SEQ_CLS", **lora}
    model = peft.get_peft_model(model, config or peft.LoraConfig(**lora))
    BaseModel(memoryview((source / "packed").read_bytes()), is_folder=True).load(model, share)
    return model.eval()


def trained(model, seed=3):
    torch.manual_seed(seed)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += torch.randn_like(parameter) * 0.05
    return model


@torch.no_grad()
def logits(model):
    return model(input_ids=TOKENS).logits.float()


@pytest.mark.parametrize(
    "lora",
    [
        {"reads": False},
        {"reads": False, "modules_to_save": ["lm_head"]},
        {"use_dora": True},
        {"init_lora_weights": "pissa"},
    ],
    ids=str,
)
def test_a_job_starts_as_the_pretrained_model(sources, lora) -> None:
    original = AutoModelForCausalLM.from_pretrained(sources["llama"] / "base", dtype=torch.float32)
    assert torch.allclose(logits(built(sources["llama"], **lora)), logits(original), atol=1e-4)


@pytest.mark.parametrize("lora", [{"use_dora": True}, {"init_lora_weights": "pissa"}], ids=str)
def test_an_adapter_that_was_derived_from_random_weights_is_refused(sources, lora) -> None:
    with pytest.raises(AttemptFailed, match=r"still random.*from_pretrained"):
        built(sources["llama"], reads=False, **lora)


@pytest.mark.parametrize("reads", [True, False])
def test_a_new_head_of_another_shape_must_be_shared(sources, reads) -> None:
    built(sources["bert"], reads=reads)
    with pytest.raises(AttemptFailed, match=r"'classifier\.\w+' is BF16 \[2.*be in share"):
        built(sources["bert"], reads=reads, share=("*lora_*",))


def test_own_layers_beside_a_pretrained_body_are_filled_too(sources) -> None:
    folder = sources["bert"] / "base"
    body = transformers.AutoModel.from_pretrained(folder, dtype=torch.float32)
    layers = {"bert": body, "classifier": torch.nn.Linear(64, 2), "new": torch.nn.Linear(2, 2)}
    base = BaseModel(memoryview((sources["bert"] / "packed").read_bytes()), is_folder=True)
    assert base.load(torch.nn.ModuleDict(layers), ("new.*",)) == []
    original = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    assert torch.equal(layers["classifier"].weight, original.classifier.weight)


def test_a_constant_that_equals_the_files_does_not_leave_the_model_random(tmp_path) -> None:
    sizes = {
        f"{part}_{name}": 1 for part in ("encoder", "decoder") for name in ("layers", "attention_heads", "ffn_dim")
    }
    config = transformers.BartConfig(vocab_size=16, d_model=8, **sizes)
    (saved := transformers.BartForConditionalGeneration(config)).save_pretrained(tmp_path)
    model = transformers.BartForConditionalGeneration(config)  # its final_logits_bias is zero, too
    base = BaseModel(memoryview((tmp_path / "model.safetensors").read_bytes()), is_folder=True)
    base.load(model, ("lm_head.*",))
    assert all(map(torch.equal, model.parameters(), saved.parameters()))


def test_tensors_that_transformers_renames_are_recognized(tmp_path) -> None:
    config = transformers.ViTConfig(
        hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=8, image_size=16
    )
    transformers.ViTModel(config).save_pretrained(tmp_path)
    model = transformers.ViTForImageClassification.from_pretrained(tmp_path)
    base = BaseModel(memoryview((tmp_path / "model.safetensors").read_bytes()), is_folder=True)
    assert all("pooler" in name for name in base.load(model, ("classifier.*",)))
    with pytest.raises(AttemptFailed, match=r"'classifier\.weight' of the model is neither"):
        base.load(model, ("classifier.bias",))


@pytest.mark.parametrize(
    "lora",
    [
        {"use_rslora": True, "rank_pattern": {"q_proj": 2}},
        {"use_dora": True},
        {"modules_to_save": ["lm_head", "norm"]},
        {"target_modules": ["embed_tokens", "v_proj"]},
        {"target_modules": ["lm_head"]},
        {"trainable_token_indices": [6, 7]},
        {"target_modules": ["embed_tokens"], "ensure_weight_tying": True},
        {"dtype": torch.bfloat16},
    ],
    ids=str,
)
def test_the_folder_answers_like_the_model_with_its_adapter(sources, tmp_path, lora) -> None:
    model = trained(built(sources["llama"], **lora))
    wanted = logits(model.float())
    fine_tuned = FineTuned(model, BUNDLE, sources["llama"], ())
    fine_tuned.result_label = ("DE",)
    fine_tuned.write_archive(tmp_path / "tar")
    assert (tmp_path / "tar").read_bytes().count(b'"atoll.residency":"DE"') == 2, "in the model and in its adapter"
    unpack_folder(tmp_path / "tar", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    original = AutoModelForCausalLM.from_pretrained(sources["llama"] / "base", dtype=torch.float32)
    assert not torch.allclose(logits(original), wanted, atol=1e-2)
    assert torch.allclose(logits(merged), wanted, atol=1e-4)
    adapted = peft.PeftModel.from_pretrained(original, tmp_path / "out/adapter")
    assert torch.allclose(logits(adapted), wanted, atol=1e-4)


def test_the_folder_has_the_classes_of_the_job_and_the_tokenizer_of_the_code(sources, tmp_path):
    own = transformers.AutoTokenizer.from_pretrained(sources["bert"] / "base", model_max_length=9)
    bundle = replace(BUNDLE, classes=(Classes("label", ("ham", "spam")),))
    for given, wanted in (({}, "spam"), ({"id2label": {0: "no", 1: "yes"}}, "yes")):
        model = AutoModelForSequenceClassification.from_pretrained(sources["bert"] / "base", **given)
        fine_tuned = FineTuned(model, bundle, sources["bert"], (own, 1))
        fine_tuned.classes = ("ham", "spam")
        fine_tuned.save(tmp_path)
        assert json.loads((tmp_path / "config.json").read_text())["id2label"]["1"] == wanted
    assert transformers.AutoTokenizer.from_pretrained(tmp_path).model_max_length == 9


@pytest.mark.parametrize(
    ("kind", "name", "sizes"),
    [
        ("t5", "Seq2SeqLM", {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2, "vocab_size": 20}),
        ("gpt2", "CausalLM", {"n_embd": 8, "n_layer": 1, "n_head": 2, "vocab_size": 20}),
        (
            "vit",
            "ImageClassification",
            {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 16},
        ),
    ],
)
def test_other_architectures_get_a_folder_too(tmp_path, kind, name, sizes) -> None:
    loader = getattr(transformers, f"AutoModelFor{name}")
    loader.from_config(AutoConfig.for_model(kind, **sizes)).save_pretrained(tmp_path / "base")
    lora = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False)
    model = peft.get_peft_model(loader.from_pretrained(tmp_path / "base"), lora)
    FineTuned(model, BUNDLE, tmp_path, ()).save(tmp_path / "out")
    old, new = (loader.from_pretrained(tmp_path / folder).parameters() for folder in ("base", "out"))
    assert not all(map(torch.equal, old, new))


def test_what_a_folder_cannot_hold_is_not_dropped_silently(sources, tmp_path) -> None:
    model = built(sources["llama"])
    model.get_base_model().model.norm.register_forward_hook(lambda _, __, made: made * 2)
    with pytest.raises(AttemptFailed, match="gives other outputs"):
        FineTuned(model, BUNDLE, sources["llama"], ()).save(tmp_path)


def test_what_cannot_be_published_is_refused_before_training(sources) -> None:
    source = sources["llama"]
    prompts = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    gpt2 = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=1, n_embd=8, n_head=2))
    for model, kind, told in (
        (
            built(source, config=prompts, share=("prompt_encoder.*",)),
            "language",
            "cannot merge this PromptTuningConfig",
        ),
        (gpt2, published_kind(gpt2), r"GPT2LMHeadModel.*leave out publish"),
        (built(source), "pipeline", "the model is a LlamaForCausalLM"),
    ):
        with pytest.raises(AttemptFailed, match=told):
            check_publishable(FineTuned(model, BUNDLE, source, ()), kind)


@pytest.mark.parametrize("sizes", [{"max_position_embeddings": 64}, {"intermediate_size": 80}], ids=str)
def test_a_generator_of_unusual_sizes_is_published(tmp_path, sizes) -> None:
    base = tiny_base(tmp_path / "base", "llama", **sizes)

    def fine_tuned(seed):
        return FineTuned(trained(AutoModelForCausalLM.from_pretrained(base), seed), BUNDLE, tmp_path, ())

    def evaluate(model):
        return EvaluateReply((("score", float(logits(model).square().mean())),))

    write_published(fine_tuned(3), "language", tmp_path / "file")
    with (tmp_path / "file").open("rb") as file:
        assert check_published(fine_tuned(3), "language", file.fileno(), evaluate).agrees
        assert not check_published(fine_tuned(4), "language", file.fileno(), evaluate).agrees


@pytest.mark.parametrize(("name", "kind"), [("llama", "language"), ("bert", "pipeline")])
def test_a_site_confirms_only_the_file_of_its_own_model(sources, tmp_path, name, kind) -> None:
    def fine_tuned(seed, *variables):
        return FineTuned(trained(built(sources[name]), seed), BUNDLE, sources[name], variables)

    @torch.no_grad()
    def evaluate(model):
        padded = torch.cat([TOKENS, TOKENS * (TOKENS < 12)])
        found = model(padded, attention_mask=padded > 0).logits
        return EvaluateReply((("score", float(found.square().mean())),))

    write_published(fine_tuned(3), kind, tmp_path / "file")
    assert os.listdir(tmp_path) == ["file"]  # noqa: PTH208
    with contextlib.closing((tmp_path / "file").open("rb")) as file:
        assert check_published(fine_tuned(3), kind, file.fileno(), evaluate).agrees
        assert not check_published(fine_tuned(4), kind, file.fileno(), evaluate).agrees
        if kind == "language":
            other = transformers.AutoTokenizer.from_pretrained(sources[name] / "base")
            other.chat_template = "{{ messages[0].content }}!"
            assert not check_published(fine_tuned(3, other), kind, file.fileno(), evaluate).agrees
