"""Which library does a docstring come from? A pretrained encoder with LoRA and a new head."""

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
tokenizer = AutoTokenizer.from_pretrained("base", model_max_length=48)


def model():
    base = AutoModelForSequenceClassification.from_pretrained(
        "base", num_labels=3, ignore_mismatched_sizes=True, dtype=torch.float32
    )
    lora = LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=32, target_modules="all-linear")
    return get_peft_model(base, lora)


def load(table):
    inputs = tokenizer(table["text"], truncation=True, padding="max_length", return_tensors="pt")
    return dict(inputs), table["label"]


def rows(inputs, batch):
    return {name: tensor[batch].to(DEVICE) for name, tensor in inputs.items()}


def train(model, data):
    inputs, labels = data
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for batch in torch.randperm(len(labels)).split(8):
        model(**rows(inputs, batch), labels=labels[batch].to(DEVICE)).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def evaluate(model, data):
    inputs, labels = data
    model.to(DEVICE)
    logits = [model(**rows(inputs, batch)).logits for batch in torch.arange(len(labels)).split(64)]
    return {"logits": torch.cat(logits), "targets": labels}
