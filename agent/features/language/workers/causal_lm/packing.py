"""Packs the samples of a step into sequences, and these into micro-batches that fit a device's memory."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from .samples import IGNORED, Sample


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """The tensors of one forward pass, each with a row for each sequence. Padding comes last, so no token sees it."""

    inputs: Tensor
    targets: Tensor
    positions: Tensor
    """They begin anew with each sample, which tells transformers to let no sample attend to another."""

    @classmethod
    def empty(cls) -> "MicroBatch":
        """Return one without a loss, for a process that must keep in step with others."""
        zeros = torch.zeros(1, 1, dtype=torch.int64)
        return cls(zeros, torch.full_like(zeros, IGNORED), zeros)

    @property
    def tokens(self) -> int:
        """The number of tokens that have a loss."""
        return int((self.targets != IGNORED).sum())


def micro_batches(samples: Sequence[Sample], sequence: int, tokens_max: int) -> list[MicroBatch]:
    """Return micro-batches of up to ``tokens_max`` tokens with their padding, or of a single sequence.

    Samples share a sequence up to ``sequence`` tokens; with 0 each has its own.
    """
    groups: list[list[list[Sample]]] = []
    width = 0
    for packed in sorted(_pack(samples, min(sequence, tokens_max)), key=_length, reverse=True):
        if not groups or (len(groups[-1]) + 1) * width > tokens_max:
            groups.append([])
            width = _length(packed)
        groups[-1].append(packed)
    return [_join(group) for group in groups]


def _length(packed: Sequence[Sample]) -> int:
    return sum(map(len, packed))


def _pack(samples: Sequence[Sample], width: int) -> list[list[Sample]]:
    """First-fit decreasing."""
    sequences: list[list[Sample]] = []
    room: list[int] = []
    for sample in sorted(samples, key=len, reverse=True):
        length = len(sample)
        place = next((place for place, free in enumerate(room) if length <= free), len(room))
        if place == len(room):
            sequences.append([])
            room.append(width)
        sequences[place].append(sample)
        room[place] -= length
    return sequences


def _join(sequences: Sequence[Sequence[Sample]]) -> MicroBatch:
    width = _length(sequences[0])
    inputs, targets, positions = [], [], []
    for packed in sequences:
        inputs.append(torch.cat([sample.inputs for sample in packed]))
        targets.append(torch.cat([sample.targets for sample in packed]))
        lengths = [*map(len, packed), width - _length(packed)]
        positions.append(torch.cat([torch.arange(length) % max(map(len, packed)) for length in lengths]))
    return MicroBatch(
        pad_sequence(inputs, batch_first=True),
        pad_sequence(targets, batch_first=True, padding_value=IGNORED),
        torch.stack(positions),
    )
