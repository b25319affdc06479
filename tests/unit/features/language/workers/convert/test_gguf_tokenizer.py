"""Texts get the tokens that the GGUF file's tokenizer would give them."""

import json
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from agent.features.language.workers.convert.decoder_shape import NotSupported
from agent.features.language.workers.convert.gguf_tokenizer import write_tokenizer
from tests.unit.workers.small_gguf import TOKENS, small_gguf


@pytest.mark.parametrize(
    ("split", "numbers"),
    [("smollm", ["1", "2", "3"]), ("qwen2", ["1", "2", "3"]), ("llama-bpe", ["12", "3"]), ("gpt-2", ["12", "3"])],
)
def test_texts_are_split_as_the_model_has_learned_it(tmp_path: Path, split: str, numbers: list[str]) -> None:
    write_tokenizer(small_gguf(tmp_path / "model.gguf", split=split), tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    found = tokenizer.encode("ab ab123<|end|>")
    assert found.tokens == ["<|start|>", "ab", "Ġab", *numbers, "<|end|>"]
    assert found.ids == [TOKENS.index(token) for token in found.tokens]
    config = json.loads((tmp_path / "tokenizer_config.json").read_text())
    templates = [{"name": "default", "template": "{{ bos_token }}{{ messages }}"}]
    assert config == {"bos_token": "<|start|>", "eos_token": "<|end|>", "chat_template": templates}


def test_an_answer_ends_at_every_token_at_which_llama_cpp_ends_it(tmp_path: Path) -> None:
    ends = ("<|endoftext|>", "<|eom_id|>", "<|im_end|>", "<|file_sep|>", "<|repo_name|>", "<stop>", "<next>")
    more = (*ends, "<|im_start|>", "<|fim_pad|>")
    named = {"tokenizer.ggml.eom_token_id": "<stop>", "tokenizer.ggml.fim_pad_token_id": "<next>"}
    numbers = {key: [*TOKENS, *more].index(text) for key, text in named.items()}
    numbers["general.sampling.top_k"] = 20
    write_tokenizer(small_gguf(tmp_path / "m.gguf", more_tokens=more, numbers=numbers), tmp_path)
    generation = json.loads((tmp_path / "generation_config.json").read_text())
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    assert [*map(tokenizer.id_to_token, generation["eos_token_id"])] == ["<|end|>", *ends]
    assert tokenizer.decode(generation["eos_token_id"]) == "", "they are special"
    assert generation["top_k"] == 20


@pytest.mark.parametrize(("split", "first"), [("llama-bpe", "<|start|>"), ("gpt-2", "ab")])
def test_texts_begin_as_the_kind_of_tokenizer_does_if_the_file_says_nothing(
    tmp_path: Path, split: str, first: str
) -> None:
    write_tokenizer(small_gguf(tmp_path / "model.gguf", split=split, begins=None), tmp_path)
    assert Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode("ab").tokens[0] == first


def test_other_tokenizers_are_refused_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(NotSupported, match="splits texts as tekken"):
        write_tokenizer(small_gguf(tmp_path / "1.gguf", split="tekken"), tmp_path)
    with pytest.raises(NotSupported, match="of the kind llama"):
        write_tokenizer(small_gguf(tmp_path / "2.gguf", tokenizer="llama"), tmp_path)
    with pytest.raises(NotSupported, match="no token that ends a response"):
        write_tokenizer(small_gguf(tmp_path / "3.gguf", end=None), tmp_path)
