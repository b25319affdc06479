"""Reads ``CUDA_VISIBLE_DEVICES``, with which an operator or a container runtime gives a program some of the GPUs.

Source: NVIDIA, CUDA Programming Guide, "CUDA Environment Variables".
"""

import sys
from collections.abc import Iterable


def training_gpus(setting: str | None, first: int, processes: int) -> tuple[str, ...]:
    """Return a GPU for each process of a job; none if the variable leaves too few.

    ``first`` is ``training.gpu``: a number that the variable lists, or else a position in it.
    """
    if first < 0:
        return ()
    allowed = visible_gpus(setting, first + processes if setting is None else sys.maxsize)
    start = allowed.index(str(first)) if str(first) in allowed else first
    return allowed[start : start + processes] if start + processes <= len(allowed) else ()


def visible_gpus(setting: str | None, count: int) -> tuple[str, ...]:
    """Return the GPUs that this site may use, each by a name that is valid in the variable.

    Args:
        setting: the variable; None: not set, which allows all. An entry is a number, or the beginning of a UUID
            (``GPU-...``, or ``MIG-...`` for a part of a GPU).
        count: GPUs in this machine; NVML counts all of them, whatever the variable says.
    """
    if setting is None:
        return tuple(map(str, range(count)))
    found: list[str] = []
    for name in (entry.strip() for entry in setting.split(",")):
        is_number = name.isdecimal() and int(name) < count
        if not (is_number or name.startswith(("GPU-", "MIG-"))):
            break  # CUDA ignores what follows an entry without a GPU
        found.append(name)
    return tuple(found)


def read_pins(entries: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return the GPUs of each model in ``serving.model_gpus``, whose entries are like ``ocr=0,1``."""
    pins: dict[str, tuple[str, ...]] = {}
    for entry in entries:
        model, _, gpus = entry.partition("=")
        pins[model] = tuple(dict.fromkeys([*pins.get(model, ()), *gpus.split(",")]))
    return pins
