"""Teaches a language model the last answer of each chat, with LoRA."""

import json

import torch
from peft import LoraConfig, get_peft_model
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
IGNORED = -100
tokenizer = AutoTokenizer.from_pretrained("base")


def model():
    base = AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, target_modules="all-linear")
    return get_peft_model(base, lora)


def load(table):
    chats = []
    for messages in map(json.loads, table["messages"]):
        prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True)
        tokens = torch.tensor(tokenizer.apply_chat_template(messages)["input_ids"])
        is_prompt = torch.arange(len(tokens)) < len(prompt["input_ids"])
        chats.append((tokens, tokens.masked_fill(is_prompt, IGNORED)))
    return chats


def train(model, chats):
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-4)
    for batch in torch.randperm(len(chats)).split(2):
        tokens, labels = zip(*(chats[at] for at in batch), strict=True)
        # Padding at the end needs no mask: no token sees later ones.
        model(
            input_ids=pad_sequence(tokens, batch_first=True).to(DEVICE),
            labels=pad_sequence(labels, batch_first=True, padding_value=IGNORED).to(DEVICE),
        ).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def evaluate(model, chats):
    model.to(DEVICE)
    loss = right = count = 0
    for chat in chats:
        tokens, labels = (part.to(DEVICE) for part in chat)
        is_answer = labels[1:] != IGNORED
        logits, wanted = (model(input_ids=tokens[None]).logits[0, :-1][is_answer], labels[1:][is_answer])
        loss += torch.nn.functional.cross_entropy(logits, wanted, reduction="sum")
        right += (logits.argmax(1) == wanted).sum()
        count += len(wanted)
    return {"accuracy": right / count, "loss": loss / count}
