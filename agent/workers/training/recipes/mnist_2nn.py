"""Classifies images of digits with two hidden layers of 200 (McMahan et al. 2017, section 3)."""

from collections.abc import Mapping

from torch import Tensor, nn


def model(table: Mapping[str, Tensor]) -> nn.Module:
    """Return a network for images of any size."""
    pixels = table["image"].shape[1:].numel()
    return nn.Sequential(nn.Linear(pixels, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))


def load(table: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Return the images as rows of pixels, and their digits."""
    return table["image"].flatten(1), table["label"]


def predict(model: nn.Module, inputs: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the probabilities of the digits; it counts where this file is a job's own code, as in the demo."""
    return {"label": model(inputs["image"].flatten(1) / 255).softmax(1)}
