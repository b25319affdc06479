"""Classifies MNIST's digits with differential privacy.

Noise is added to every trained parameter, so the model has few: a fixed part measures the directions of the strokes,
and only one linear layer is trained.
"""

import torch
from torch import nn


class Strokes(nn.Module):
    """How much the brightness rises in each of 8 directions, in each of 6 x 6 patches."""

    def forward(self, images):
        down = images[:, 2:, 1:-1] - images[:, :-2, 1:-1]
        right = images[:, 1:-1, 2:] - images[:, 1:-1, :-2]
        rises = torch.stack([down, right, 0.7 * (down + right), 0.7 * (down - right)], 1)
        patches = nn.functional.avg_pool2d(torch.cat([rises, -rises], 1).relu(), 6, 4)
        return nn.functional.layer_norm(patches.sqrt().flatten(1), (288,))


def model():
    return nn.Sequential(Strokes(), nn.Linear(288, 10))


def load(table):
    return table["image"], table["label"]


def example():
    return torch.zeros(1, 28, 28)
