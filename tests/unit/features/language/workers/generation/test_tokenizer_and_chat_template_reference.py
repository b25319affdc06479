"""Tokens, text, thoughts and calls are those of transformers, for each kind of tokenizer that models have."""

import json
import os
import random
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import sentencepiece
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import AutoTokenizer, PreTrainedTokenizerFast
from transformers.cli.serving.utils import _RESPONSE_TEMPLATE_FALLBACKS
from transformers.tokenization_utils_base import generate_merges

from agent.features.language.cli.language_conversion import converted
from agent.features.language.cli.tokenizer_files import read_tokenizer
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.encoders.encoder import EncoderSettings
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.features.language.workers.generation.completion_state import Completion
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.metadata_props import read_notes
from tests.unit.workers.small_decoder import language_folder

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forks")]

CONTEXT = 99_999
CORPUS = [
    "The truck brings the parcel on Thursday, and the weather in the city is warm.",
    'A user asks the assistant: {"name": "weather", "arguments": {"city": "Paris", "days": 12}}',
    "Where is my parcel? It's  at the station (platform 3).\n\nYes. No. Köln <b> [a] _ / = !",
] * 5
TEXTS = [
    "a",
    "The parcel",
    " The parcel",
    "  two  blanks ",
    "\nline\n\n\tTab",
    "It's 12345 THERE",
    "Köln, Ko\u0308ln, ﬁ \uff12 東京 🚚",
    "<s>The</s> truck<|im_end|>\nbrings",
    "a <think> b</think>c",
    "the parcel " * 40,
]
MARKS = ["<unk>", "<s>", "</s>", "<|im_start|>", "<|im_end|>"]
TAGS = ["<think>", "</think>", "<tool_call>", "</tool_call>"]

CHAT = """{{- bos_token if bos_token is defined else '' }}
{%- set all = messages if messages[0].role == 'system' else [{'role': 'system', 'content': 'It is ' ~ strftime_now(format='%Y')}] + messages %}
{%- set seen = namespace(question=0) %}
{% for m in all %}
    {% if m.role != 'user' %}{% continue %}{% endif %}
    {% set seen.question = loop.index %}
{% endfor %}
{% for m in all %}
<|im_start|>{{ m.role }}{{ ' ' + m.name if m.role == 'user' and 'name' in m }}
{% set said = m.content or '' %}
{% if loop.first and tools is not none %}
{% for tool in tools %}{{ tool | tojson }}{{ tool.function.parameters | default({}) | tojson(false, 1) }}
{% endfor %}
{% endif %}
{% if m.role == 'assistant' %}
{% generation %}
{% if loop.index > seen.question %}<think>
{{ m.reasoning_content }}
</think>

{% endif %}{{ said }}{% set said = '' %}
{% for call in m.tool_calls %}{{ '\\n' if not loop.first }}CALL{% endfor %}
{% endgeneration %}
{% else %}{{ said | trim }}{% endif %}<|im_end|>
{% endfor %}
{% if documents is not none %}{{ documents | tojson }}{{ sep_token }}{{ image_token }}{% endif %}
{% if add_generation_prompt %}<|im_start|>assistant
{% if enable_thinking %}<think>
{% endif %}{% endif %}"""  # noqa: E501 - embedded source keeps its own lines
JSON_CALL = """<tool_call>
{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}
</tool_call>"""
TAGGED_CALL = """<tool_call>
<function={{ call.function.name }}>
{% for name, value in call.function.arguments | items %}<parameter={{ name }}>
{{ value }}
</parameter>
{% endfor %}</function>
</tool_call>"""
TEMPLATE = CHAT.replace("CALL", JSON_CALL)

PARAMETERS = {
    "type": "object",
    "required": ["city"],
    "properties": {"city": {"type": "string", "description": "<Köln> & 'Co'"}, "days": {"type": "integer"}},
}
TOOLS = [
    {"function": {"strict": True, "parameters": PARAMETERS, "name": "weather"}, "type": "function"},
    {"type": "function", "function": {"name": "time", "description": "The time"}},
]
QUESTION = {"role": "user", "content": " Where is my parcel? "}
CALLS = [
    {"id": "abcdefgh1", "type": "function", "function": {"name": "weather", "arguments": arguments}}
    for arguments in ({"city": "Köln <think>", "days": 12}, {"city": "Paris"})
]
CALLING = {"role": "assistant", "content": None, "reasoning": "Hm.", "tool_calls": CALLS}
CONVERSATIONS = [
    ([QUESTION], None, {}),
    ([{"role": "system", "content": "Yes"}, {**QUESTION, "name": "a"}], TOOLS, {"enable_thinking": True}),
    ([QUESTION, {"role": "assistant", "content": "No."}, QUESTION], None, {"documents": [{"text": "é"}]}),
    ([QUESTION, CALLING, {"role": "tool", "tool_call_id": "abcdefgh1", "content": "warm"}], TOOLS, {}),
    ([QUESTION, {"role": "assistant", "content": "It is "}], None, {}),
]


def trained(model, trainer, pre_tokenizer, decoder, normalizer=None) -> Tokenizer:
    found = Tokenizer(model)
    found.normalizer, found.pre_tokenizer, found.decoder = normalizer, pre_tokenizer, decoder
    found.train_from_iterator(CORPUS, trainer(special_tokens=MARKS, show_progress=False))
    return found


def byte_level() -> Tokenizer:
    def trainer(**more):
        return trainers.BpeTrainer(initial_alphabet=pre_tokenizers.ByteLevel.alphabet(), **more)

    split = pre_tokenizers.ByteLevel(add_prefix_space=False)
    return trained(models.BPE(), trainer, split, decoders.ByteLevel())


def pieces(*, is_legacy: bool) -> Tokenizer:
    """BPE with byte fallback, as converted from SentencePiece by earlier and by later versions of transformers."""
    plain = trained(models.BPE(), trainers.BpeTrainer, pre_tokenizers.Metaspace(), None)
    model = json.loads(plain.to_str())["model"]
    names = [*model["vocab"], *(f"<0x{byte:02X}>" for byte in range(256))]
    merges = [tuple(merge) for merge in model["merges"]]
    found = Tokenizer(models.BPE({name: at for at, name in enumerate(names)}, merges, byte_fallback=True))
    found.add_special_tokens(MARKS)
    if is_legacy:
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        found.normalizer = normalizers.Sequence(steps)
    else:
        found.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    found.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    found.post_processor = processors.TemplateProcessing("<s> $A", "<s> $A $B", [("<s>", 1)])
    return found


def unigram() -> Tokenizer:
    def trainer(**more):
        return trainers.UnigramTrainer(unk_token="<unk>", **more)

    steps = pre_tokenizers.Metaspace(), decoders.Metaspace(), normalizers.NFKC()
    found = trained(models.Unigram(), trainer, *steps)
    found.post_processor = processors.TemplateProcessing("$A </s>", "$A </s> $B", [("</s>", 2)])
    return found


def word_piece() -> Tokenizer:
    steps = pre_tokenizers.BertPreTokenizer(), decoders.WordPiece(), normalizers.BertNormalizer()
    return trained(models.WordPiece(unk_token="<unk>"), trainers.WordPieceTrainer, *steps)


FAST = {"tokenizer_class": "PreTrainedTokenizerFast"}
LLAMA = {"tokenizer_class": "LlamaTokenizer", "bos_token": "<s>"}
KINDS: dict[str, tuple[Callable[[], Tokenizer], dict]] = {
    "qwen": (byte_level, {"tokenizer_class": "Qwen2Tokenizer", "image_token": "<|image|>"}),
    "llama 2": (lambda: pieces(is_legacy=True), LLAMA | {"legacy": False}),
    "legacy": (lambda: pieces(is_legacy=False), LLAMA | {"legacy": True}),
    "no blank": (lambda: pieces(is_legacy=True), LLAMA | {"add_prefix_space": False}),
    "unigram": (unigram, FAST | {"sep_token": "</s>"}),
    "word piece": (word_piece, {"tokenizer_class": "BertTokenizer", "do_lower_case": False, "unk_token": "<unk>"}),
}
STORED = {
    "stored bytes": byte_level,
    "stored legacy": lambda: pieces(is_legacy=True),
    "stored metaspace": lambda: pieces(is_legacy=False),
}
"""As the first release stored them: ``tokenizer.json`` as it was."""
LOSSLESS = ["qwen", "llama 2", "legacy", "no blank", *STORED]


def fine_tuned(tokenizer: Tokenizer, *, is_special: bool = False) -> Tokenizer:
    tokenizer.add_tokens([AddedToken(tag, normalized=False, special=is_special) for tag in TAGS])
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=64)
    return tokenizer


def stored(tokenizer: Tokenizer, template: str = TEMPLATE):
    """Return our language and transformers' tokenizer."""
    special = {"bos_token": "<s>", "eos_token": "<|im_end|>"}
    settings = {"context": CONTEXT, "head_size": 1, "eos": [4], "special": special}
    notes = {"settings": json.dumps(settings), "tokenizer": tokenizer.to_str(), "chat_template": template}
    language = Language({f"atoll.language.{name}": text for name, text in notes.items()})
    return language, PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=template, **special)


def pushed(folder: Path):
    """Return the notes of the converted file, and transformers' tokenizer."""
    with converted(folder) as files:
        return read_notes(files[0].content.read()), AutoTokenizer.from_pretrained(folder)


@pytest.fixture(scope="module")
def load(tmp_path_factory: pytest.TempPathFactory):
    @cache
    def loaded(kind: str):
        if kind in STORED:
            return *stored(fine_tuned(STORED[kind]())), None
        make, config = KINDS[kind]
        folder = language_folder(tmp_path_factory.mktemp("tokens") / "model")
        fine_tuned(make()).save(str(folder / "tokenizer.json"))
        templates = [{"name": "default", "template": TEMPLATE}, {"name": "tool_use", "template": "Tools! " + TEMPLATE}]
        config = {**config, "eos_token": "<|im_end|>", "chat_template": templates}
        (folder / "tokenizer_config.json").write_text(json.dumps(config))
        if kind == "qwen":  # it comes first
            (folder / "chat_template.jinja").write_text("File! " + TEMPLATE)
        notes, reference = pushed(folder)
        return Language(notes), reference, notes

    return loaded


def answer(language: Language, wanted: list[int], **request) -> dict:
    """Return the joined pieces of a model that would like to write these tokens."""
    asked = read_text_request({"temperature": 0, "max_tokens": 400, **request})
    completion = Completion(language, asked, CONTEXT)
    sequence = TokenSequence(list(completion.prompt))
    found = {"text": "", "reasoning_content": "", "tool_calls": []}
    while not completion.finish:
        at = len(sequence.tokens) - len(completion.prompt)
        scores = np.zeros(len(language.vocabulary.tokens), np.float32)
        scores[wanted[at] if at < len(wanted) else 4] = 9
        completion.take(sequence, scores)
        piece = completion.response()
        found["text"] += piece["text"]
        found["reasoning_content"] += piece.get("reasoning_content", "")
        for call in piece.get("tool_calls", ()):
            if "id" in call:
                found["tool_calls"].append({"name": call["function"]["name"], "arguments": ""})
            found["tool_calls"][-1]["arguments"] += call["function"]["arguments"]
    return found | {"tokens": sequence.tokens[len(completion.prompt) :]}


def tokens_of(reference, text: str) -> list[int]:
    return reference(text, add_special_tokens=False)["input_ids"]


@pytest.mark.parametrize("kind", [*KINDS, *STORED])
def test_prompts_and_conversations_get_the_tokens_of_transformers(load, kind: str) -> None:
    language, reference, _ = load(kind)
    for text in TEXTS:
        found = language.prompt(read_text_request({"prompt": text}), CONTEXT)
        assert found == reference(text)["input_ids"], text
    for messages, tools, options in CONVERSATIONS:
        continues = messages[-1]["role"] == "assistant"
        expected = reference.apply_chat_template(
            messages, tools, add_generation_prompt=not continues, continue_final_message=continues, **options
        )
        request = {"messages": messages, "tools": tools, "chat_template_kwargs": options}
        assert language.prompt(read_text_request(request), CONTEXT) == expected["input_ids"]


@pytest.mark.parametrize("kind", [*KINDS, *STORED])
def test_streamed_text_is_what_transformers_decodes(load, kind: str) -> None:
    language, reference, _ = load(kind)
    prompt = reference("the")["input_ids"]
    decode = lambda tokens: reference.decode(tokens, skip_special_tokens=True)  # noqa: E731
    for text in TEXTS:
        tokens = [token for token in tokens_of(reference, text) if token not in language.limits.eos]
        assert answer(language, tokens, messages=[QUESTION])["text"] == decode(tokens)
        assert decode(prompt) + answer(language, tokens, prompt="the")["text"] == decode(prompt + tokens)


def test_bytes_that_are_no_characters_are_replaced_as_by_transformers(load) -> None:
    language, reference, _ = load("qwen")
    tokens = random.Random(1).choices(range(len(MARKS), 300), k=300)
    assert answer(language, tokens, prompt="a")["text"] == reference.decode(tokens)


def check_calls(language: Language, reference, family: str) -> None:
    """Let the model write what its template writes for calls."""
    parser = next(template for names, template in _RESPONSE_TEMPLATE_FALLBACKS.items() if family in names)
    for is_opened in (False, True):
        render = {"tools": TOOLS, "tokenize": False, "enable_thinking": is_opened}
        prompt = reference.apply_chat_template([QUESTION], add_generation_prompt=True, **render)
        whole = reference.apply_chat_template([QUESTION, CALLING], **render).rstrip()
        before, tokens = tokens_of(reference, prompt), tokens_of(reference, whole)
        tokens = tokens[len(os.path.commonprefix([before, tokens])) :]  # noqa: RUF071 - of lists
        expected = reference.parse_response(whole[len(prompt) :], parser, prefix=prompt, tools=TOOLS)
        for choice in ("auto", "required"):
            options = {"enable_thinking": is_opened}
            found = answer(
                language, tokens, messages=[QUESTION], tools=TOOLS, tool_choice=choice, chat_template_kwargs=options
            )
            calls = [{**call, "arguments": json.loads(call["arguments"])} for call in found["tool_calls"]]
            assert len(calls) == 2
            assert calls == [call["function"] for call in expected["tool_calls"]]
            assert found["reasoning_content"].strip() == expected["reasoning_content"]
            assert found["text"] == expected.get("content", "")
            assert found["tokens"].count(reference.convert_tokens_to_ids("<tool_call>")) == 2


@pytest.mark.parametrize("kind", ["qwen", "llama 2", "no blank", "stored bytes"])
def test_thoughts_and_calls_are_those_that_transformers_parses(load, kind: str) -> None:
    check_calls(*load(kind)[:2], "qwen3")


def test_so_are_calls_with_arguments_between_tags() -> None:
    template = CHAT.replace("CALL", TAGGED_CALL)
    check_calls(*stored(fine_tuned(byte_level()), template), "qwen3_5")


@pytest.mark.parametrize("tags", [("<think>", "</think>"), ("[THINK]", "[/THINK]")])
def test_special_tokens_may_mark_thoughts_and_calls(tags: tuple[str, str]) -> None:
    tokenizer = byte_level()
    tokenizer.add_special_tokens([*tags, "[TOOL_CALLS]", "[ARGS]"])
    call = "[TOOL_CALLS]{{ call.function.name }}[ARGS]{{ call.function.arguments | tojson }}"
    template = CHAT.replace("CALL", call).replace("<think>", tags[0]).replace("</think>", tags[1])
    language, reference = stored(tokenizer, template)
    for thoughts, text in ("", ""), ("Hm.", ""), ("Hm.", "I look."):
        written = f"{thoughts.join(tags) if thoughts else ''}{text}[TOOL_CALLS]time[ARGS]{{}}"
        found = answer(language, tokens_of(reference, written), messages=[QUESTION], tools=TOOLS)
        assert (found["reasoning_content"], found["text"]) == (thoughts, text)
        assert found["tool_calls"] == [{"name": "time", "arguments": "{}"}]
    found = answer(language, tokens_of(reference, "Hm.".join(tags) + "Yes"), messages=[QUESTION])
    assert (found["reasoning_content"], found["text"]) == ("Hm.", "Yes")


@pytest.mark.parametrize("kind", LOSSLESS)
def test_a_grammar_lets_the_model_write_its_own_tokens(load, kind: str) -> None:
    language, reference, _ = load(kind)
    text = '{"city": "the <b> parcel 🚚", "days": 12}'
    wanted = {"type": "json_schema", "json_schema": {"schema": PARAMETERS}}
    found = answer(language, tokens_of(reference, text), messages=[QUESTION], response_format=wanted)
    assert found["text"] == text
    for value in ("Ko\u0308ln", "a <|im_end|> b"):  # the tokenizer would change them
        wanted = {"type": "json_schema", "json_schema": {"schema": {"const": value}}}
        assert json.loads(answer(language, [], prompt="a", response_format=wanted)["text"]) == value


def test_a_token_cannot_reach_from_the_thoughts_past_the_grammar() -> None:
    tokenizer = byte_level()
    tokenizer.add_tokens([">Maybe"])
    language, reference = stored(tokenizer)
    tokens = tokens_of(reference, "<think>Hm.</think>Maybe")
    wanted = {"type": "json_schema", "json_schema": {"schema": {"const": "Yes"}}}
    assert answer(language, tokens, messages=[QUESTION])["text"] == "Maybe"
    assert answer(language, tokens, messages=[QUESTION], response_format=wanted)["text"] == '"Yes"'


@pytest.mark.parametrize("kind", ["qwen", "unigram", "word piece"])
def test_an_encoder_gets_the_tokens_of_transformers(load, kind: str) -> None:
    _, reference, notes = load(kind)
    settings = EncoderSettings("rerank", CONTEXT, 0, prompt="a: ", query_prompt="a: ")
    tokenizer = EncoderTokenizer(notes, settings)
    expected = reference([f"a: {text}" for text in TEXTS])["input_ids"]
    assert [text.ids for text in tokenizer.texts(TEXTS)] == expected
    # As in sentence-transformers, only the first text of a pair gets the prompt.
    pairs = reference(["a: Where?"] * len(TEXTS), TEXTS)
    found = tokenizer.pairs("Where?", TEXTS)
    assert [tokens.ids for tokens in found] == pairs["input_ids"]
    without_types = [[0] * len(ids) for ids in pairs["input_ids"]]
    assert [tokens.types for tokens in found] == pairs.get("token_type_ids", without_types)
    with pytest.raises(UsageError, match="too long for 2048 documents"):
        tokenizer.pairs(" " * 10_000, ["a"] * 2048)


def test_an_encoder_that_lowers_its_texts_still_finds_special_tokens() -> None:
    tokenizer = byte_level()
    tokenizer.add_special_tokens(["[SEP]"])
    settings = EncoderSettings(task="embedding", context=CONTEXT, pad=0, is_lowercase=True)
    found = EncoderTokenizer({"atoll.language.tokenizer": tokenizer.to_str()}, settings)
    assert found.texts(["The[SEP]ΟΔΟΣ"])[0].ids == tokenizer.encode("the[SEP]οδοσ").ids


def test_a_vocabulary_of_sentencepiece_gives_the_tokens_of_sentencepiece(tmp_path) -> None:
    with (tmp_path / "tokenizer.model").open("wb") as file:
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter(CORPUS),
            model_writer=file,
            model_type="bpe",
            vocab_size=360,
            byte_fallback=True,
            normalization_rule_name="identity",
            remove_extra_whitespaces=False,
            minloglevel=2,
        )
    reference = sentencepiece.SentencePieceProcessor(str(tmp_path / "tokenizer.model"))
    vocabulary = {reference.id_to_piece(at): at for at in range(len(reference))}
    tokenizer = pieces(is_legacy=True)
    tokenizer.model = models.BPE(vocabulary, generate_merges(vocabulary), byte_fallback=True)
    language, _ = stored(tokenizer)
    for text in ("The parcel", "It's 12 in Köln,\n東京"):
        found = language.prompt(read_text_request({"prompt": text}), CONTEXT)
        assert found == reference.encode(text, add_bos=True)


def test_a_tokenizer_is_refused_without_transformers_which_would_build_another(tmp_path, monkeypatch) -> None:
    (written := byte_level()).save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer", "add_prefix_space": true}')
    built = Tokenizer.from_str(read_tokenizer(tmp_path).text)
    assert built.encode("The parcel").ids != written.encode("The parcel").ids
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(UsageError, match="packages are missing: transformers"):
        read_tokenizer(tmp_path)


def test_a_tokenizer_that_transformers_cannot_build_is_refused_until_its_file_is_chosen(tmp_path) -> None:
    byte_level().save(str(tmp_path / "tokenizer.json"))
    config = {"tokenizer_class": "Own", "auto_map": {"AutoTokenizer": ["own.Own", None]}}
    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    with pytest.raises(UsageError, match="set tokenizer_class to TokenizersBackend"):
        read_tokenizer(tmp_path)
    assert not (tmp_path / "ran").exists()
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "TokenizersBackend"}')
    assert read_tokenizer(tmp_path).tokenizer["decoder"]["type"] == "ByteLevel"
    (tmp_path / "tokenizer_config.json").write_text('{"split_special_tokens": true}')
    with pytest.raises(UsageError, match="sets split_special_tokens"):
        read_tokenizer(tmp_path)
