"""Predicts how far diabetes has progressed a year later. Training and metrics are the defaults for floats."""

import torch
from torch import nn

INPUTS = ("age", "sex", "bmi", "pressure", "cholesterol", "sugar")


def model():
    return nn.Sequential(
        nn.BatchNorm1d(len(INPUTS)),
        nn.Linear(len(INPUTS), 32),
        nn.ReLU(),
        nn.Linear(32, 1),
        nn.Flatten(0),
    )


def load(table):
    """The target is divided by 100, so that the first gradient steps are not too large."""
    return torch.stack([table[name] for name in INPUTS], 1), table["progression"] / 100
