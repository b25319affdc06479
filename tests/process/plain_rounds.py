"""A job whose updates are known in advance, and its rounds with 4 bits and Nesterov in numpy, without Atoll's code.

The model has two tensors. The changes of ``exact`` are multiples of a pattern that 4 bits hold without an error, so it
shows which updates were counted, and with which weight. Those of ``rough`` are random, so it also shows whether each
rounding error went into exactly one later update.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

SHAPE, STEPS = (256, 400), 5
RATE, MOMENTUM = 0.7, 0.6
BLOCK, CHUNK_BYTES, MOST = 256, 256 << 10, 7
CODE = f"""
import time
import numpy as np
import torch

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.exact = torch.nn.Parameter(torch.zeros({SHAPE}))
        self.rough = torch.nn.Parameter(torch.zeros({SHAPE}))

    def forward(self, inputs):
        return inputs * (self.exact[0, 0] + self.rough[0, 0])

def example():
    return torch.zeros(1, 1)

def load(table):
    return table["site"][:, None]

def change_of(site, round):
    random = np.random.default_rng([site, round])
    pattern = np.resize([7, -7, 3, 0, -1], {SHAPE})
    return dict(exact=random.uniform(0.1, 0.2) * (-1) ** site * pattern, rough=random.standard_normal({SHAPE}))

def train(model, data, run):
    site = int(data[0])
    change = change_of(site, run.round)
    for _ in run.batches(data):
        for name, tensor in model.named_parameters():
            tensor.data += torch.tensor(change[name] / {STEPS}, dtype=torch.float32)
        run.report(tokens=100 * site)
        time.sleep(0.05)

def evaluate(model, data):
    return dict(loss=model.exact.abs().mean().item())
"""
Tensors = dict[str, np.ndarray]


class PlainRounds:
    """The parameters after each round."""

    def __init__(self, file_bytes: int) -> None:
        """``file_bytes``: the size of a file of the parameters, since no block of values spans two of its chunks."""
        exec(CODE[CODE.index("def change_of") : CODE.index("def train")], code := {"np": np})
        self._change_of = code["change_of"]
        self._size = SHAPE[0] * SHAPE[1]
        head_bytes = file_bytes - 8 * self._size
        chunk_starts = [(at - head_bytes) // 4 for at in range(CHUNK_BYTES, file_bytes, CHUNK_BYTES)]
        pieces = pairwise(sorted({0, self._size, 2 * self._size, *chunk_starts}))
        self._block_starts = np.concatenate([np.arange(first, end, BLOCK) for first, end in pieces])
        self._values, self._momentum = np.zeros(2 * self._size), np.zeros(2 * self._size)
        self._errors: dict[int, np.ndarray] = {}

    def commit(self, round_: int, sites: Sequence[int]) -> Tensors:
        """Return the parameters after a round that counts the updates of these sites, each weighing its number."""
        updates = []
        for site in sites:
            change = np.concatenate([tensor.ravel() for tensor in self._change_of(site, round_).values()])
            change += self._errors.get(site, 0.0)
            updates.append(self._rounded(change))
            self._errors[site] = change - updates[-1]
        step = self._rounded(np.average(updates, axis=0, weights=sites))
        self._momentum = MOMENTUM * self._momentum + step
        self._values = self._values + RATE * (step + MOMENTUM * self._momentum)
        return dict(zip(("exact", "rough"), self._values.reshape(2, *SHAPE), strict=True))

    def _rounded(self, values: np.ndarray) -> np.ndarray:
        steps = np.maximum.reduceat(np.abs(values), self._block_starts) / MOST
        steps = np.repeat(steps, np.diff(self._block_starts, append=values.size))
        return np.rint(values / steps) * steps
