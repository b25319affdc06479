"""The header of a safetensors file; its length is added here."""

import numpy as np
from safetensors.numpy import save

from agent.foundation.errors import Malformed
from agent.logic.training.safetensors_header import parse_tensor_file
from tests.fuzz.mutations import mutate_text

REFUSALS = (Malformed,)
mutate = mutate_text


def seeds():
    content = save({"a": np.ones((2, 3), np.float32), "b": np.ones(1, np.int64)}, {"format": "pt"})
    return [content[8 : 8 + int.from_bytes(content[:8], "little")], content]


def run(data, _folder):
    content = len(data).to_bytes(8, "little") + data + bytes(32) if data.startswith(b"{") else data
    parse_tensor_file(content).check_size(len(content))
