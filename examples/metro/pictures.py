"""Pictures of handwritten digits: some for training at the core, and others for the clients. See README.md."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

TRAINING_PICTURES = 1300
SIDE = 28  # as in MNIST, which a site without data assumes when it begins a job
DARKEST = 16
IDX_UNSIGNED_BYTE = 8


class Pictures(NamedTuple):
    pixels: np.ndarray
    """A row for each picture, with values from 0 to 1."""
    digits: np.ndarray

    def first(self, count: int) -> "Pictures":
        return Pictures(self.pixels[:count], self.digits[:count])


def load_pictures() -> tuple[Pictures, Pictures]:
    """Return the pictures for training, and those that the clients send."""
    dataset = load_digits()
    pixels = np.stack([_enlarge(image / DARKEST).ravel() for image in dataset.images])
    digits = dataset.target
    training = Pictures(pixels[:TRAINING_PICTURES], digits[:TRAINING_PICTURES])
    unseen = Pictures(pixels[TRAINING_PICTURES:], digits[TRAINING_PICTURES:])
    return training, unseen


def _enlarge(image: np.ndarray) -> np.ndarray:
    return np.asarray(Image.fromarray(image).resize((SIDE, SIDE), Image.Resampling.NEAREST))


def write_dataset(pictures: Pictures, folder: Path) -> None:
    """Write the pictures in MNIST's format, which the built-in recipes read."""
    folder.mkdir(exist_ok=True)
    _write_idx(folder / "train-images-idx3-ubyte", pictures.pixels.reshape(-1, SIDE, SIDE) * 255)
    _write_idx(folder / "train-labels-idx1-ubyte", pictures.digits)


def _write_idx(file: Path, array: np.ndarray) -> None:
    header = bytes([0, 0, IDX_UNSIGNED_BYTE, array.ndim]) + np.array(array.shape, ">u4").tobytes()
    file.write_bytes(header + array.astype("u1").tobytes())
