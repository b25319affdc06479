"""Predicts a patient's risk from a table. All sites standardize alike, with the statistics of all their rows."""

import json
from pathlib import Path

import torch
from torch import nn

COLUMNS = json.loads(Path(__file__).with_name("statistics.json").read_text())["columns"]
NUMBERS = ("age", "bmi", "platelets")


def model():
    return nn.Sequential(nn.Linear(len(NUMBERS) + 3, 16), nn.ReLU(), nn.Linear(16, 3))


def features(table):
    """A missing number becomes the mean."""
    numbers = [(table[name] - COLUMNS[name]["mean"]) / COLUMNS[name]["deviation"] for name in NUMBERS]
    smoking = nn.functional.one_hot(table["smoking"], 3)
    return torch.cat([torch.stack(numbers, 1).nan_to_num(0), smoking], 1)


def load(table):
    return features(table), table["risk"]


def predict(model, inputs):
    """What the job evaluates, and what an application gets for its rows."""
    return {"risk": model(features(inputs)).softmax(1)}
