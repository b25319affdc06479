"""Writes the tiny models with random weights that ``atoll doctor --gpu`` serves.

They are part of the package, because sites that only serve lack the libraries that write or convert models.

Run: python packaging/gpu_check_models.py
"""

import json
import shutil
from importlib import import_module
from pathlib import Path

import numpy as np
import onnx
from gguf import GGUFWriter
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from agent.features.language.workers.convert import decoder_export

FOLDER = Path(__file__).parents[1] / "agent" / "cli" / "doctor" / "gpu" / "models"
WIDTH, LAYERS = 64, 2
"""One head of a size for which GPUs have their fast kernels."""
TEMPLATE = "{% for one in messages %}{{ one.content }}{% endfor %}"
MODULES = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
PROMPTS, TOKENS = 4, 6
MARGIN_MIN = 0.5
"""Between the two highest logits at each step of a recorded answer: several times the error of bfloat16."""
IMAGES = """
<ir_version: 9, opset_import: ["" : 17]>
images (float[rows, 3, height, width] x) => (float[rows, 10] y) {
    wide = Conv <pads = [1, 1, 1, 1]> (x, first)
    active = Relu (wide)
    narrow = Conv <strides = [2, 2]> (active, second)
    pooled = GlobalMaxPool (narrow)
    flat = Flatten (pooled)
    y = MatMul (flat, last)
}
"""


def write_images(path: Path, random: np.random.Generator) -> None:
    """Write a convolutional network for images of any size."""
    model = onnx.parser.parse_model(IMAGES)
    for name, shape in {"first": (WIDTH, 3, 3, 3), "second": (8, WIDTH, 3, 3), "last": (8, 10)}.items():
        model.graph.initializer.append(onnx.numpy_helper.from_array(random.normal(0, 0.2, shape).astype("f4"), name))
    onnx.save(model, path)


def write_text(path: Path, random: np.random.Generator) -> None:
    """Write a Llama that reads bytes and writes small letters."""
    tokens = ["<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet()), "##"]
    writer = GGUFWriter(path, "llama")
    writer.add_block_count(LAYERS)
    writer.add_context_length(512)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(10_000.0)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types([3, 3, *[1] * (len(tokens) - 2)])
    writer.add_token_merges(["# #"])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    writer.add_add_bos_token(value=False)
    writer.add_chat_template(TEMPLATE)
    is_letter = np.array([["a" <= token <= "z"] for token in tokens])
    matrices = {"token_embd": random.normal(0, 1, (len(tokens), WIDTH))}
    matrices["output"] = random.normal(0, 0.3, (len(tokens), WIDTH)) * is_letter
    norms = ["output_norm"]
    for layer in range(LAYERS):
        norms += [f"blk.{layer}.attn_norm", f"blk.{layer}.ffn_norm"]
        for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
            matrices[f"blk.{layer}.{name}"] = random.normal(0, 0.15, (WIDTH, WIDTH))
    for name, values in matrices.items():
        writer.add_tensor(f"{name}.weight", values.astype(np.float16))
    for name in norms:
        writer.add_tensor(f"{name}.weight", np.ones(WIDTH, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_pipeline(folder: Path) -> None:
    """Write a BERT that knows a few letters."""
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefgh"]
    transformers = import_module("transformers")  # type checks run without it
    transformers.set_seed(1)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.AutoConfig.for_model("bert", vocab_size=len(words), max_position_embeddings=32, **sizes)
    transformers.AutoModel.from_config(config).save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: number for number, word in enumerate(words)}).save_pretrained(folder)


def write_engine_model(folder: Path) -> None:
    """Write a Llama as a Hugging Face folder, an adapter for it, and the greedy answers of both."""
    torch, transformers, peft = map(import_module, ("torch", "transformers", "peft"))
    transformers.set_seed(1)
    tokens = ["<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    reader = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    reader.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    reader.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=reader, bos_token=tokens[0], eos_token=tokens[1])
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder / "base")

    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS, "num_attention_heads": 1}
    others = {"max_position_embeddings": 512, "bos_token_id": 0, "eos_token_id": 1, "initializer_range": 0.15}
    config = transformers.AutoConfig.for_model("llama", vocab_size=len(tokens), **sizes, **others)
    model = transformers.AutoModelForCausalLM.from_config(config)
    model.lm_head.weight.data *= torch.tensor([[4.0 * ("a" <= token <= "z")] for token in tokens])
    model.half().save_pretrained(folder / "base")

    lora = peft.LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM", target_modules=MODULES, init_lora_weights=False)
    adapted = peft.get_peft_model(model.float(), lora)
    adapted.save_pretrained(folder / "adapter")
    (folder / "adapter" / "README.md").unlink()

    def answer(prompt: str) -> str | None:
        """Return None if rounding could choose another token."""
        given = tokenizer(prompt, return_tensors="pt")
        written = adapted.generate(**given, max_new_tokens=TOKENS, output_logits=True, return_dict_in_generate=True)
        best = torch.cat(written.logits).topk(2).values
        is_clear = (best[:, 0] - best[:, 1]).min() >= MARGIN_MIN
        return str(tokenizer.decode(written.sequences[0, -TOKENS:])) if is_clear else None

    answers: dict[str, dict[str, str]] = {"base": {}, "adapter": {}}
    for prompt in (f"Count to {number}" for number in range(10_000)):
        with adapted.disable_adapter():
            plain = answer(prompt)
        if plain and (changed := answer(prompt)) and changed != plain:
            answers["base"][prompt], answers["adapter"][prompt] = plain, changed
        if len(answers["base"]) == PROMPTS:
            break
    (folder / "answers.json").write_text(json.dumps(answers, indent=1) + "\n")


def main() -> None:
    """Replace the models."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir()
    random = np.random.default_rng(1)
    write_images(FOLDER / "images.onnx", random)
    write_text(FOLDER / "text.gguf", random)
    decoder_export.main(FOLDER / "text.gguf", FOLDER / "text")
    write_pipeline(FOLDER / "pipeline")
    write_engine_model(FOLDER / "engine")


if __name__ == "__main__":
    main()
