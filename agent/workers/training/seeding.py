"""Seeds every source of random numbers, so that equal seed, data and threads give identical parameters."""

import hashlib
import json
import random

import numpy.random  # in the fork server, so that trainers share it
import torch

STATE_WORDS = 624
"""Size of a Mersenne Twister's state, in words of 32 bits."""
TORCH_STATE_AT = 3
"""Words of 64 bits before it in ``torch.get_rng_state()`` (``CPUGeneratorImplStateLegacy`` in ATen)."""


def seed_everything(*parts: object) -> int:
    """Seed PyTorch, numpy and Python from ``parts``, and return the 63-bit seed.

    Every site gets the same numbers, whatever its version: parameters that do not travel depend on that.
    """
    text = ":".join(map(str, parts)).encode()
    seed = int.from_bytes(hashlib.sha256(text).digest()[:8], "big") >> 1
    random.seed(seed)
    numpy.random.seed(seed % 2**32)  # noqa: NPY002 - for code and libraries that use the global generator
    torch.manual_seed(seed)
    return seed


def seed_secretly(secret: bytes, *parts: object) -> int:
    """As ``seed_everything``, with numbers that nobody can compute without ``secret``.

    PyTorch's CPU generator and numpy keep only 32 bits of a number, and all of those can be tried. So their whole
    state is set.
    """
    seed = seed_everything(secret.hex(), *parts)  # also for GPUs, whose generator keeps all bits
    stream = hashlib.shake_256(repr((secret, parts)).encode()).digest(3 * 4 * STATE_WORDS)
    for_python, for_numpy, for_torch = numpy.frombuffer(stream, "<u4").reshape(3, STATE_WORDS)
    random.seed(for_python.tobytes())
    numpy.random.seed(for_numpy)  # noqa: NPY002 - as above
    state = torch.get_rng_state()
    state.view(torch.int64).numpy()[TORCH_STATE_AT : TORCH_STATE_AT + STATE_WORDS] = for_torch
    torch.set_rng_state(state)
    return seed


def random_state() -> str:
    """The state of all sources, for ``restore_random_state``."""
    kind, keys, *rest = numpy.random.get_state()  # noqa: NPY002 - as above
    numbers = [kind, [int(key) for key in keys], *rest]
    tensors = [torch.get_rng_state(), *torch.cuda.get_rng_state_all()]
    return json.dumps([random.getstate(), numbers, [tensor.tolist() for tensor in tensors]])


def restore_random_state(state: str) -> None:
    """Continue with the random numbers that would have come next."""
    (version, keys, gauss), numbers, tensors = json.loads(state)
    random.setstate((version, tuple(keys), gauss))
    numpy.random.set_state(tuple(numbers))  # noqa: NPY002 - as above
    first, *others = (torch.tensor(tensor, dtype=torch.uint8) for tensor in tensors)
    torch.set_rng_state(first)
    torch.cuda.set_rng_state_all(others)
