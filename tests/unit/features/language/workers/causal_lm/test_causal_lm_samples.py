"""Rows become samples with the tokens that transformers gives, and mistakes in them get clear errors."""

import json

import numpy as np
import pytest
import torch
from transformers import AutoTokenizer

from agent.features.language.cli.causal_lm_recipe import USUAL_COLUMNS
from agent.features.language.workers.causal_lm import samples
from agent.features.language.workers.causal_lm.row_counts import AnswerCut, NothingToLearn, RowLog
from agent.features.language.workers.causal_lm.samples import IGNORED, SampleReader
from tests.unit.workers.tiny_generators import SIZES, add_tokenizer

TURN = "<{{ turn.role }}>{{ turn.content }}</s>"
PROMPT = "{% if add_generation_prompt %}<assistant>{% endif %}"
PLAIN = "{% for turn in messages %}" + TURN + "{% endfor %}" + PROMPT
MARKED = (
    "{% for turn in messages %}<{{ turn.role }}>{% if turn.role == 'assistant' %}"
    "{% generation %}{{ turn.content }}</s>{% endgeneration %}{% else %}{{ turn.content }}</s>{% endif %}{% endfor %}"
)
FORGETFUL = PLAIN.replace("turn.content", "turn.content if loop.last else turn.content.split('|')[-1]")
CHAT = [
    {"role": role, "content": text}
    for role, text in [
        ("system", "Be brief."),
        ("user", "2+2?"),
        ("assistant", "hm|4"),
        ("user", "3+3?"),
        ("assistant", "6"),
    ]
]
OF_AGENT = [{"role": "user", "content": "2+2?"}, {"role": "agent", "content": "4"}]


@pytest.fixture
def tokenizer(tmp_path):
    add_tokenizer(tmp_path)
    found = AutoTokenizer.from_pretrained(tmp_path)
    found.chat_template = PLAIN
    return found


def read_counted(tokenizer, table, sequence=200):
    return SampleReader(tokenizer, USUAL_COLUMNS, SIZES["vocab_size"], sequence, 9, "tools").read(table)


def read(tokenizer, table, sequence=200, share=0.0):
    found, counts = read_counted(tokenizer, table, sequence)
    counts.require_usable(share)
    counts.require_some_sample()
    return found


def learned(tokenizer, found):
    return [tokenizer.decode(sample.targets[sample.targets != IGNORED]) for sample in found]


def test_each_token_of_a_long_text_is_a_target_once(tokenizer):
    found = read(tokenizer, {"text": ["A rather long text.", "", None, "Hi"]}, sequence=5)
    assert "".join(learned(tokenizer, found)) == "A rather long text.</s>Hi</s>"
    assert max(map(len, found)) == 5


@pytest.mark.parametrize("form", [list, json.dumps], ids=["shared", "private"])
def test_only_answers_are_learned_as_transformers_marks_them(tokenizer, form):
    wanted = tokenizer.apply_chat_template(CHAT, chat_template=MARKED, return_assistant_tokens_mask=True)
    for tokenizer.chat_template in (PLAIN, MARKED):
        (sample,) = read(tokenizer, {"messages": [form(CHAT), form(CHAT[:2])]}, share=0.5)
        assert (sample.tokens.tolist(), sample.is_learned.tolist()) == (wanted["input_ids"], wanted["assistant_masks"])
        assert learned(tokenizer, [sample]) == ["hm|4</s>6</s>"]


def test_an_answer_that_the_template_shortens_later_is_learned_in_full(tokenizer):
    tokenizer.chat_template = FORGETFUL
    first, second = found = read(tokenizer, {"messages": [CHAT]})
    assert learned(tokenizer, found) == ["hm|4</s>", "6</s>"]
    assert first.tokens.tolist() == tokenizer.apply_chat_template(CHAT[:3])["input_ids"]
    assert second.tokens.tolist() == tokenizer.apply_chat_template(CHAT)["input_ids"]


def test_rows_that_are_skipped_or_cut_are_counted_and_logged(tokenizer, capsys):
    found, counts = read_counted(tokenizer, {"messages": [CHAT, CHAT[:3], OF_AGENT, None]}, sequence=50)
    assert learned(tokenizer, found) == ["hm|4</s>"] * 2
    assert (counts.rows, counts.skipped, counts.cut) == (4, 2, 1)
    counts.require_usable(0.67)
    log = RowLog()
    for _ in range(10):
        log.write(counts, "row {}".format)
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 6, "each kind at its first and its tenth row"
    assert "row 2 (10 such rows of 40 so far): it is skipped: a chat with the roles 'user', 'agent'" in lines[4]


def test_chats_whose_answers_all_lie_beyond_the_sequence_are_refused(tokenizer):
    with pytest.raises(samples.AnswerBeyondSequence, match="raise sequence"):
        read(tokenizer, {"messages": [CHAT]}, sequence=10)


@pytest.mark.parametrize(
    ("odd", "error"), [(CHAT, AnswerCut), (OF_AGENT, samples.NoAssistantTurn)], ids=["cut", "skipped"]
)
def test_a_single_chat_that_is_not_learned_whole_is_refused_unless_the_job_allows_its_share(tokenizer, odd, error):
    table = {"messages": [*[CHAT[:3]] * 19, odd, None]}
    for share in (0.0, 0.04):
        with pytest.raises(error, match=r"1 of 20 rows.*unusable_share"):
            read(tokenizer, table, sequence=50, share=share)
    assert read(tokenizer, table, sequence=50, share=0.05)


def test_chance_excuses_a_few_rows_of_a_sample_only_if_the_job_allows_some(tokenizer):
    _, few = read_counted(tokenizer, {"messages": [OF_AGENT] * 2})
    _, many = read_counted(tokenizer, {"messages": [OF_AGENT, CHAT] * 10})
    few.require_usable(0.01, is_sample=True)
    for counts, share in ((few, 0.0), (many, 0.01)):
        with pytest.raises(samples.NoAssistantTurn):
            counts.require_usable(share, is_sample=True)


def tool(**properties):
    return {"type": "function", "function": {"name": "add", "parameters": {"properties": properties}}}


@pytest.mark.parametrize("template", [PLAIN, MARKED])
def test_tools_are_in_the_prompt_as_transformers_shows_them(tokenizer, template):
    tools = [tool(a={"default": None})]
    tokenizer.chat_template = "{% if tools %}{{ tools | tojson }}{% endif %}" + template
    cells = [json.dumps(tools), [tool(a={"default": None}, of_other_tool=None)], None, "[]"]
    found = read(tokenizer, {"messages": [CHAT] * 4, "tools": cells}, sequence=400)
    wanted = [tokenizer.apply_chat_template(CHAT, tools=given)["input_ids"] for given in (tools, tools, None, None)]
    assert [sample.tokens.tolist() for sample in found] == wanted
    assert wanted[0] != wanted[-1]
    assert learned(tokenizer, found) == ["hm|4</s>6</s>"] * 4


def test_a_sites_own_files_hold_texts_or_tokens(tokenizer, tmp_path):
    np.save(tmp_path / "stream.npy", np.arange(12, dtype=np.uint16))
    np.save(tmp_path / "rows.npy", np.array([[7, 8, 9]]))
    (tmp_path / "note.txt").write_text("Hi")
    found = read(tokenizer, {"path": [tmp_path / name for name in ("stream.npy", "rows.npy", "note.txt")]}, 8)
    assert [sample.targets.tolist() for sample in found[:3]] == [[*range(1, 9)], [9, 10, 11], [8, 9]]
    assert learned(tokenizer, found[3:]) == ["Hi</s>"]


@pytest.mark.parametrize(
    ("table", "error", "told"),
    [
        ({"body": ["a"]}, samples.NoSuchColumn, "and have body; name yours as text_column"),
        ({"text": ["a"], "messages": [CHAT]}, samples.NoSuchColumn, "exactly one"),
        ({"text": torch.ones(2)}, samples.CellOfWrongForm, "holds numbers"),
        ({"messages": [[{"from": "human"}]]}, samples.CellOfWrongForm, '"role": "user"'),
        ({"messages": [OF_AGENT, CHAT, OF_AGENT]}, samples.NoAssistantTurn, "2 of 3 rows.*'agent'.*'assistant'"),
        ({"messages": [CHAT], "tools": [[{"name": "add"}]]}, samples.ToolsNotInTemplate, "tools_column"),
        ({"messages": [CHAT], "tools": ["add"]}, samples.CellOfWrongForm, "JSON schemas"),
        ({"text": ["", None]}, NothingToLearn, "all 2 rows"),
        ({"text": ["\ud800"]}, samples.CellOfWrongForm, "broken Unicode"),
        ({"input_ids": [[1, 2.5]]}, samples.CellOfWrongForm, "whole numbers"),
        ({"path": ["shard.bin"]}, samples.CellOfWrongForm, "atoll dataset push"),
        ({"input_ids": ["[1, 288]"]}, samples.TokenBeyondVocabulary, "token 288.*has 288"),
        ({"tokens": torch.tensor([[1, -100]])}, samples.TokenBeyondVocabulary, "token -100"),
        ({"tokens": torch.ones(1, 10, dtype=torch.int64)}, samples.SequenceTooLong, "10 tokens.*8 positions"),
    ],
)
def test_data_that_do_not_fit_are_refused(tokenizer, table, error, told):
    with pytest.raises(error, match=told):
        read(tokenizer, table)


@pytest.mark.parametrize(
    ("template", "error"),
    [
        (None, samples.NoChatTemplate),
        (PLAIN.replace("<assistant>", "?"), samples.AnswersNotFound),
        ("{{ raise_exception('no system role') }}", samples.ChatRefused),
    ],
)
def test_chats_need_a_template_that_shows_the_answers(tokenizer, template, error):
    tokenizer.chat_template = template
    with pytest.raises(error, match="chat_template"):
        read(tokenizer, {"messages": [CHAT]})
