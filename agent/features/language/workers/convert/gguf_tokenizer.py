"""Turns the tokenizer of a GGUF file into the files of Hugging Face's tokenizers.

Source: ggml ``docs/gguf.md``, "Tokenizer"; llama.cpp ``src/llama-vocab.cpp`` for the ways to split a text and the
tokens that end an answer, and ``common/chat.cpp`` for the first token of a conversation.
"""

import json
from pathlib import Path
from typing import Any, Final

from agent.features.language.workers.convert.decoder_shape import NotSupported
from agent.features.language.workers.convert.decoder_weights import field

_WORDS: Final = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}%s| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)

_GPT2_WORDS: Final = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)"


def _split(pattern: str) -> dict[str, Any]:
    return {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}


_SPLITS: Final[dict[str, list[dict[str, Any]]]] = {
    "llama-bpe": [_split(_WORDS % "{1,3}")],
    "qwen2": [_split(_WORDS % "")],
    "smollm": [{"type": "Digits", "individual_digits": True}],
    "gpt-2": [],
    "default": [*map(_split, (r"[\p{P}$+<=>^~|]+", _GPT2_WORDS, r"\p{N}+", "[0-9]{3}"))],
}
"""How a text is split into words, by ``tokenizer.ggml.pre``."""
_SAME: Final = {"llama3": "llama-bpe", "llama-v3": "llama-bpe", "deepseek-r1-qwen": "qwen2"}
"""Other names for the entries of ``_SPLITS``."""
_ENDS: Final = frozenset(
    {
        "<|endoftext|>",
        "<|end_of_text|>",
        "<|im_end|>",
        "<|eot_id|>",
        "<|eom_id|>",
        "<|eot|>",
        "<|end|>",
        "<|return|>",
        "<|call|>",
        "<|calls|>",
        "<|flush|>",
        "<end_of_turn>",
        "<end_of_utterance>",
        "<eos>",
        "</s>",
        "<EOT>",
        "_<EOT>",
        "[EOT]",
        "[EOS]",
        "<turn|>",
        "<|tool_response>",
        "<\uff5cend▁of▁sentence\uff5c>",
        "[e~[",
        "<|ifm|im_end|>",
    }
)
"""Tokens that end an answer, whichever the file names."""
_NAMED_ENDS: Final = {
    "eos": (),
    "eot": (),
    "eom": (),
    "fim_pad": ("<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<PAD>", "[PAD]"),
    "fim_rep": ("<|fim_repo|>", "<|repo_name|>", "<fim-repo>", "<REPO>", "<reponame>"),
    "fim_sep": ("<|file_sep|>",),
}
"""Roles of tokens that end it too, and the tokens that have them if the file names none."""
_SAMPLING: Final = {"temp": "temperature", "top_k": "top_k", "top_p": "top_p", "penalty_repeat": "repetition_penalty"}
"""Names in ``general.sampling``, and in ``generation_config.json``."""
_UNKNOWN, _CONTROL, _USER_DEFINED = 2, 3, 4
"""``tokenizer.ggml.token_type``."""


def write_tokenizer(reader: Any, folder: Path) -> None:
    """Write ``tokenizer.json``, ``tokenizer_config.json`` and ``generation_config.json``.

    Raises:
        NotSupported: the tokenizer is of another kind.
    """

    def given(name: str, default: Any = None) -> Any:
        return field(reader, f"tokenizer.ggml.{name}", default)

    kind = given("model")
    if kind != "gpt2":
        raise NotSupported(f"its tokenizer is of the kind {kind}")
    split = given("pre") or "default"
    if (split := _SAME.get(split, split)) not in _SPLITS:
        raise NotSupported(f"its tokenizer splits texts as {split}")
    if (end := given("eos_token_id")) is None:
        raise NotSupported("it names no token that ends a response")
    if given("suppress_tokens"):
        raise NotSupported("it forbids some of its tokens")
    tokens = given("tokens")
    ends = _ends(reader, tokens)
    types = dict(enumerate(given("token_type", []))) | dict.fromkeys(ends, _CONTROL)
    plain = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False}
    level = {
        "type": "ByteLevel",
        "add_prefix_space": False,
        "trim_offsets": False,
        "use_regex": split in ("smollm", "gpt-2"),
    }
    bos = given("bos_token_id")
    begin = "" if bos is None else tokens[bos]
    # Files of Llama 3 do not say that texts begin with it: llama.cpp knows.
    has_begin = bos is not None and given("add_bos_token", default=split == "llama-bpe")
    processor = _processor(tokens, [bos] if has_begin else [], [end] if given("add_eos_token") else [])
    tokenizer = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [
            {"id": index, "content": tokens[index], **plain, "special": token_type != _USER_DEFINED}
            for index, token_type in sorted(types.items())
            if token_type in (_UNKNOWN, _CONTROL, _USER_DEFINED)
        ],
        "normalizer": {"type": "NFC"} if split == "qwen2" else None,
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [*_SPLITS[split], level]},
        "post_processor": processor,
        "decoder": {**level, "use_regex": True},
        "model": {
            "type": "BPE",
            "vocab": {token: index for index, token in enumerate(tokens)},
            "merges": given("merges"),
            "ignore_merges": split == "llama-bpe",
        },
    }
    templates = [
        {"name": name, "template": _begun(template, begin) if has_begin else template}
        for name, key in (("default", ""), ("tool_use", ".tool_use"))
        if (template := field(reader, f"tokenizer.chat_template{key}"))
    ]
    config = {"bos_token": begin, "eos_token": tokens[end], "chat_template": templates}
    generation = {name: field(reader, f"general.sampling.{key}") for key, name in _SAMPLING.items()}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer, ensure_ascii=False), "utf-8")
    (folder / "tokenizer_config.json").write_text(json.dumps(config), "utf-8")
    (folder / "generation_config.json").write_text(json.dumps({**generation, "eos_token_id": ends}))


def _ends(reader: Any, tokens: list[str]) -> list[int]:
    """Return the tokens that end an answer."""
    texts = {*_ENDS}
    for role, usual in _NAMED_ENDS.items():
        named = field(reader, f"tokenizer.ggml.{role}_token_id", len(tokens))
        texts.update(tokens[named : named + 1] or usual)
    if any({*pair} <= {*tokens} for pair in (("<|return|>", "<|call|>"), ("<|calls|>", "<|flush|>"))):
        texts.remove("<|end|>")  # there it ends only a part of the answer
    return [index for index, text in enumerate(tokens) if text in texts]


def _processor(tokens: list[str], before: list[int], after: list[int]) -> dict[str, Any] | None:
    """Return what puts these tokens around each text."""
    if not before and not after:
        return None
    parts = [{"SpecialToken": {"id": tokens[token_id], "type_id": 0}} for token_id in (*before, *after)]
    parts.insert(len(before), {"Sequence": {"id": "A", "type_id": 0}})
    special = {
        tokens[token_id]: {"id": tokens[token_id], "ids": [token_id], "tokens": [tokens[token_id]]}
        for token_id in (*before, *after)
    }
    return {"type": "TemplateProcessing", "single": parts, "pair": parts, "special_tokens": special}


def _begun(template: str, begin: str) -> str:
    """Return a template that begins with the first token; llama.cpp adds it where the template does not."""
    return template if "bos_token" in template or begin in template else f"{{{{ bos_token }}}}{template}"
