"""``load`` functions as people write them: which compute across rows?"""

import random
import zlib

import numpy as np
import pytest
import torch
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.preprocessing import LabelEncoder, MinMaxScaler, OneHotEncoder, StandardScaler
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, TensorDataset

from agent.workers.data.column_table import ColumnTable
from agent.workers.data.row_independence import check_rows
from agent.workers.training.seeding import seed_everything

ROWS = 150
WORDS = [f"w{n}" for n in range(200)]


def sample() -> ColumnTable:
    source, choices = torch.Generator().manual_seed(0), random.Random(0)
    columns = {
        "age": torch.randint(18, 90, (ROWS,), generator=source).float(),
        "bmi": torch.randn(ROWS, generator=source) * 4 + 25,
        "grade": torch.arange(ROWS).float() % 4,
        "time": torch.arange(ROWS) * 3600.0 + 1.7e9,
        "label": torch.randint(0, 2, (ROWS,), generator=source),
        "city": choices.choices(["Berlin", "Oslo", "Rome"], k=ROWS),
        "text": [" ".join(choices.choices(WORDS, k=choices.randint(2, 9))) for _ in range(ROWS)],
        "image": torch.randint(0, 256, (ROWS, 1, 8, 8), generator=source, dtype=torch.uint8),
    }
    return ColumnTable(columns, ROWS)


def x(t):
    return torch.stack([t["age"], t["bmi"]], 1)


def scaled(inputs):
    return (inputs - inputs.mean(0)) / inputs.std(0)


def hashed(text):
    return [zlib.crc32(word.encode()) % 1000 + 2 for word in text.split()]


def padded(rows):
    return pad_sequence(list(map(torch.tensor, rows)), batch_first=True, padding_value=1)


def longest_last(t):
    return [f"{text} w1 w2 w3" if time > 1.7005e9 else text for text, time in zip(t["text"], t["time"], strict=True)]


def vocabulary(t):
    known = {}
    return padded([[known.setdefault(word, len(known)) for word in text.split()] for text in t["text"]])


def filtered_with_noise(t, noise):
    kept = x(t)[t["age"] > 40]
    return kept + noise(kept.shape)


def in_place(t):
    t["age"].div_(100)
    return t["age"], t["label"]


class Augmented(Dataset):
    def __init__(self, images, labels):
        self.images, self.labels = images, labels

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, at):
        return self.images[at].flip(-1) if torch.rand(()) < 0.5 else self.images[at], self.labels[at]


ACROSS = {
    "standardised": lambda t: (scaled(x(t)), t["label"]),
    "StandardScaler": lambda t: (StandardScaler().fit_transform(x(t).numpy()), t["label"]),
    "MinMaxScaler with ties": lambda t: (MinMaxScaler().fit_transform(t["grade"][:, None].numpy()), t["label"]),
    "scaled target": lambda t: (x(t), t["bmi"] / t["bmi"].max()),
    "beside a large column": lambda t: torch.stack([t["time"], scaled(t["bmi"])], 1),
    "since the first time": lambda t: t["time"] - t["time"].min(),
    "mean for gaps": lambda t: (torch.where(x(t).isnan(), x(t).nanmean(0), x(t)), t["label"]),
    "median for gaps": lambda t: SimpleImputer(strategy="median").fit_transform(x(t).numpy()),
    "clipped at a quantile": lambda t: t["bmi"].clamp(max=t["bmi"].quantile(0.95)),
    "ranks": lambda t: t["bmi"].argsort().argsort(),
    "LabelEncoder": lambda t: (LabelEncoder().fit_transform(t["city"]), t["label"]),
    "OneHotEncoder": lambda t: OneHotEncoder().fit_transform([[city] for city in t["city"]]),
    "one-hot integers": lambda t: torch.nn.functional.one_hot(torch.tensor(LabelEncoder().fit_transform(t["city"]))),
    "codes of numbers": lambda t: t["grade"].unique(return_inverse=True)[1],
    "codes as they occur": lambda t: (x(t), [[*dict.fromkeys(t["city"])].index(city) for city in t["city"]]),
    "range beside a lookup": lambda t: (t["age"] / t["age"].max(), torch.eye(4)[t["grade"].long()]),
    "vocabulary": vocabulary,
    "counts of few words": lambda t: CountVectorizer().fit_transform([text[:2] for text in t["text"]]),
    "tf-idf": lambda t: TfidfVectorizer().fit_transform(t["text"]),
    "mean of pixels": lambda t: TensorDataset(t["image"] - t["image"].float().mean(), t["label"]),
    "scaled with noise": lambda t: scaled(x(t)) + torch.randn(ROWS, 2),
    "scaled and shuffled": lambda t: {"inputs": scaled(x(t))[torch.randperm(ROWS)]},
    "scaled and filtered": lambda t: scaled(x(t)[t["age"] > 40]),
    "scaled windows": lambda t: scaled(t["bmi"]).unfold(0, 12, 1),
    "scaled in a loader": lambda t: DataLoader(list(zip(scaled(x(t)), t["label"], strict=True)), shuffle=True),
}
BY_ROW = {
    "stacked": lambda t: (x(t), t["label"]),
    "the table": lambda t: t,
    "constants": lambda t: ((x(t) - torch.tensor([50, 25])) / 10).nan_to_num(0).exp().log1p(),
    "in place": in_place,
    "filter": lambda t: (x(t)[t["age"] > 40].sigmoid(), t["label"][t["age"] > 40]),
    "without gaps": lambda t: x(t)[~x(t).isnan().any(1)],
    "without duplicates": lambda t: t["age"].nan_to_num().unique(),
    "sorted": lambda t: x(t)[t["bmi"].argsort()],
    "shuffled": lambda t: x(t)[torch.randperm(ROWS)],
    "noise": lambda t: (x(t) + torch.randn(ROWS, 2), t["label"]),
    "noise without a seed": lambda t: (x(t).numpy() + np.random.default_rng().random((ROWS, 2)), t["label"]),
    "filter and noise": lambda t: filtered_with_noise(t, torch.randn),
    "filter and own noise": lambda t: filtered_with_noise(
        t, lambda shape: torch.tensor(np.random.default_rng(1).random(shape))
    ),
    "dropped words": lambda t: [[token for token in hashed(text) if torch.rand(()) > 0.2] for text in t["text"]],
    "mirrored copies": lambda t: (torch.cat([t["image"], t["image"].flip(-1)]), t["label"].repeat(2)),
    "augmented": lambda t: Augmented(t["image"] / 255, t["label"]),
    "each image by its mean": lambda t: t["image"] - t["image"].float().mean((1, 2, 3), keepdim=True),
    "fixed codes": lambda t: [{"Berlin": 0, "Oslo": 1, "Rome": 2}[city] for city in t["city"]],
    "letters, not padded": lambda t: [{"ids": torch.tensor([*text.encode()])} for text in t["text"]],
    "padded": lambda t: {"ids": padded(map(hashed, t["text"])), "label": t["label"]},
    "padded in a data set": lambda t: TensorDataset(padded(map(hashed, longest_last(t))), t["label"]),
    "padded in front": lambda t: (padded(map(hashed, longest_last(t))).flip(1), t["label"]),
    "hashed": lambda t: HashingVectorizer(n_features=256).transform(t["text"]),
    "windows": lambda t: (t["bmi"].unfold(0, 24, 1)[:-1], t["bmi"][24:]),
    "differences": lambda t: t["bmi"].diff(),
    "with class weights": lambda t: (x(t), t["label"], 1 / t["label"].bincount()),
}


@pytest.mark.parametrize("name", [*ACROSS, *BY_ROW])
def test_only_code_that_computes_across_rows_is_found(name: str) -> None:
    def load(table: ColumnTable, seed: int) -> object:
        seed_everything(seed)
        return (ACROSS | BY_ROW)[name](table)

    verdict = check_rows(sample(), load, has_generator="own" in name)
    assert verdict == ("dependent" if name in ACROSS else "independent")


@pytest.mark.parametrize("load", [lambda *_: None, lambda *_: 1 / 0, lambda t, _: iter(t["age"])])
def test_a_result_without_rows_is_not_called_independent(load) -> None:
    assert check_rows(sample(), load, has_generator=False) == "unknown"
