"""The header of a GGUF file."""

import tempfile
from pathlib import Path

import numpy as np
from gguf import GGUFWriter

from agent.features.model_servers.drivers.gguf_header import read_header, task_of
from agent.foundation.errors import Malformed
from tests.fuzz.mutations import mutate_in_place

REFUSALS = (Malformed,)
mutate = mutate_in_place


def seeds():
    with tempfile.NamedTemporaryFile() as file:
        writer = GGUFWriter(file.name, "llama")
        for name in ("context_length", "block_count", "embedding_length", "pooling_type", "attention.head_count"):
            writer.add_uint32(f"llama.{name}", 2)
        writer.add_head_count_kv([1, 2])
        writer.add_causal_attention(True)
        writer.add_token_list(["a", "b"])
        writer.add_tensor("cls.weight", np.ones((2, 2), np.float32))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
        return [Path(file.name).read_bytes()]


def run(data, folder):
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(data)
        header = read_header(file.fileno())
    return task_of([header]), header.part, header.parts, header.context, header.token_bytes, header.embeds_in_pieces
