"""Predicts which library a docstring is from, by classifying the mean of its word embeddings."""

import re
import zlib

import torch
from torch import nn

WORDS, LENGTH = 5000, 60


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.vectors = nn.Embedding(WORDS, 32, padding_idx=0)
        self.classes = nn.Linear(32, 3)

    def forward(self, words):
        return self.classes(self.vectors(words).mean(1))


def numbers(text):
    """The first words' hashes, which are the same at every site: no site has to reveal its vocabulary."""
    found = [1 + zlib.crc32(word.encode()) % (WORDS - 1) for word in re.findall(r"\w+", text.lower())]
    return (found + [0] * LENGTH)[:LENGTH]


def load(table):
    return torch.tensor([numbers(text) for text in table["text"]]), table["label"]


def train(model, data, rate):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model.to(device)
    words, labels = (part.to(device) for part in data)
    optimizer = torch.optim.Adam(model.parameters(), lr=rate)
    for batch in torch.randperm(len(labels)).split(32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(words[batch]), labels[batch]).backward()
        optimizer.step()
