"""Models of real shapes with random weights, for the measurements of ``make gpu``. Nothing is downloaded."""

import itertools
import string
from pathlib import Path
from typing import Any

from gpu_record import Result, Trial, in_own_process

VOCABULARY = 49152
"""That of SmolLM2."""
END_TOKEN = 1
LLAMA = {
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
"""The layers of Llama 3.2 1B. With this vocabulary, it has 1.07 billion parameters."""
TINY_LLAMA = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
TINY_RESNET = {"embedding_size": 4, "hidden_sizes": [8], "depths": [1]}
TINY_BERT = {"hidden_size": 24, "num_hidden_layers": 1, "intermediate_size": 24}
CLASSES = {"images": 1000, "texts": 2}
WRITTEN = ("images.onnx", "texts.onnx", "llama")


def write_all(trial: Trial) -> None:
    """Write the models ahead of their steps. That takes only the CPU, so a check can use the GPU meanwhile."""
    for name in WRITTEN:
        with trial.record.attempt(name):
            provide(trial, name)
            trial.record.add(name, Result.PASSED, "written")


def provide(trial: Trial, name: str) -> Path:
    """Return the path of one of ``WRITTEN``, and write it unless an earlier step has."""
    path = trial.shared / name
    if not path.exists():
        unfinished = trial.record.folder / name
        in_own_process(_write_llama if name == "llama" else _export, unfinished, trial.is_tiny)
        unfinished.rename(path)
    return path


def _export(path: Path, is_tiny: bool) -> None:  # noqa: FBT001 - called in another process
    """Write ResNet-50 or BERT-base, which are the defaults of their classes."""
    import torch
    import transformers

    class Classifier(torch.nn.Module):
        def __init__(self, model: torch.nn.Module) -> None:
            super().__init__()
            self.model = model

        def forward(self, x: torch.Tensor) -> Any:
            return self.model(x).logits

    torch.manual_seed(0)
    if path.stem == "images":
        config = transformers.ResNetConfig(num_labels=CLASSES["images"], **(TINY_RESNET if is_tiny else {}))
        model, example, axes = transformers.ResNetForImageClassification(config), torch.zeros(2, 3, 224, 224), (0,)
    else:
        config = transformers.BertConfig(num_labels=CLASSES["texts"], **(TINY_BERT if is_tiny else {}))
        model, example, axes = transformers.BertForSequenceClassification(config), torch.ones(2, 32).long(), (0, 1)
    torch.onnx.export(
        Classifier(model).eval(),
        (example,),
        path,
        input_names=["x"],
        output_names=["y"],
        dynamic_shapes=(dict.fromkeys(axes, torch.export.Dim.DYNAMIC),),
        external_data=False,
        verbose=False,
    )


def _write_llama(folder: Path, is_tiny: bool) -> None:  # noqa: FBT001 - the same
    import torch
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        max_position_embeddings=4096,
        tie_word_embeddings=True,
        bos_token_id=0,
        eos_token_id=END_TOKEN,
        **(TINY_LLAMA if is_tiny else LLAMA),
    )
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    _write_tokenizer(folder)


def _write_tokenizer(folder: Path) -> None:
    """Each byte of a prompt is a token. The model may also write the words that fill the vocabulary."""
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    words = map("".join, itertools.product(string.ascii_lowercase, repeat=4))
    tokens = itertools.chain(("<s>", "</s>"), sorted(pre_tokenizers.ByteLevel.alphabet()), words)
    reader = Tokenizer(models.BPE(dict(zip(tokens, range(VOCABULARY), strict=False)), []))
    reader.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    reader.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=reader, bos_token="<s>", eos_token="</s>")
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    tokenizer.save_pretrained(folder)
