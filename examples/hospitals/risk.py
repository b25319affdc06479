"""Will this patient be admitted to hospital next year? A logistic regression."""

import torch
from torch import nn

FEATURES = 7


def features(table):
    """Centre and scale with round constants. A scaler that is fitted to the rows would leak them."""
    columns = [
        (table["age"] - 25) / 30,
        table["sex"] - 0.5,
        (table["health"] - 0.5) / 1.5,
        table["limited"] - 0.1,
        (table["visits"].log1p() - 1) / 1.5,
        (table["drug_costs"].log1p() - 1.5) / 3,
        table["admissions"].clamp(max=2) - 0.1,
    ]
    return torch.stack(columns, 1).nan_to_num(0)


def model():
    """Begin with a risk of 9 % for everybody, so that no privacy is spent on learning that again."""
    linear = nn.Linear(FEATURES, 1)
    nn.init.zeros_(linear.weight)
    nn.init.constant_(linear.bias, -2.3)
    return linear


def load(table):
    return features(table), table["admitted"]


def predict(model, inputs):
    return {"admitted": model(features(inputs)).sigmoid()}


def example():
    return torch.zeros(1, FEATURES)
