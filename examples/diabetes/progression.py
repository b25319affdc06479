"""Predicts how far diabetes has progressed a year later. Training is the default one for floats."""

import torch
from torch import nn

INPUTS = ("age", "sex", "bmi", "pressure", "cholesterol", "sugar")


def model():
    return nn.Sequential(
        nn.BatchNorm1d(len(INPUTS)), nn.Linear(len(INPUTS), 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0)
    )


def features(table):
    return torch.stack([table[name] for name in INPUTS], 1)


def load(table):
    """The target is divided by 100, so that the first gradient steps are not too large."""
    return features(table), table["progression"] / 100


def predict(model, inputs):
    """The metrics and the answers have the unit of the data."""
    return {"progression": model(features(inputs)) * 100}
