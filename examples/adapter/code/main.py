"""Fine-tunes a small transformer with LoRA (Hu et al. 2021): only the adapters and the last layer are exchanged."""

import re
import zlib

import torch
from torch import nn

WORDS, LENGTH, WIDTH, HEADS, RANK = 4096, 32, 96, 4, 2


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.norms = nn.ModuleList([nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)])
        self.attend, self.join = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.widen, self.narrow = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        parts = self.attend(self.norms[0](x)).unflatten(2, (3, HEADS, WIDTH // HEADS))
        queries, keys, values = parts.permute(2, 0, 3, 1, 4)
        found = nn.functional.scaled_dot_product_attention(queries, keys, values)
        x = x + self.join(found.transpose(1, 2).flatten(2))
        return x + self.narrow(nn.functional.gelu(self.widen(self.norms[1](x))))


class Transformer(nn.Module):
    """Returns an embedding for each word; pretrained by make_base.py."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH, padding_idx=0)
        self.places = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        self.layers = nn.Sequential(Layer(), Layer())

    def forward(self, numbers):
        return self.layers(self.words(numbers) + self.places)


def adapt(layer):
    """Add a low-rank update to a linear layer, which keeps its names in the state dict."""
    layer.down = nn.Linear(layer.in_features, RANK, bias=False)
    layer.up = nn.Linear(RANK, layer.out_features, bias=False)
    nn.init.zeros_(layer.up.weight)
    layer.register_forward_hook(lambda layer, given, made: made + layer.up(layer.down(given[0])))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = Transformer()
        for layer in self.body.layers:
            for linear in (layer.attend, layer.join, layer.widen, layer.narrow):
                adapt(linear)
        self.last = nn.Linear(WIDTH, 3)

    def forward(self, numbers):
        return self.last(self.body(numbers).mean(1))


def numbered(text):
    """The first words' hashes, which are the same at every site."""
    found = re.findall(r"\w+", text.lower())[:LENGTH]
    numbers = [1 + zlib.crc32(word.encode()) % (WORDS - 1) for word in found]
    return numbers + [0] * (LENGTH - len(numbers))


def load(table):
    return torch.tensor([numbered(text) for text in table["text"]]), table["label"]


def train(model, data):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model.to(device)
    numbers, labels = (part.to(device) for part in data)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.Adam(trained, lr=0.005)
    for batch in torch.randperm(len(labels)).split(32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(numbers[batch]), labels[batch]).backward()
        optimizer.step()
