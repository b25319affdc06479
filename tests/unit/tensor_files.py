"""Files of tensors in each format that sites store, written by the formats' own libraries."""

import tempfile
from pathlib import Path

import numpy as np
import onnx
import safetensors.numpy
from gguf import GGUFWriter
from onnx import helper, numpy_helper

from agent.drivers.model_files.joined_files import append_graph


def weights(seed, count, dtype=np.float32):
    return (np.random.default_rng(seed).standard_normal(count) * 0.02).astype(dtype)


def as_safetensors(tensors):
    """Like the others, it returns the file with the numbers, and the graph if that is another file."""
    return safetensors.numpy.save(tensors), None


def as_gguf(tensors, tokens=("a", "b"), alignment=None):
    with tempfile.NamedTemporaryFile() as file:
        writer = GGUFWriter(file.name, "llama")
        if alignment:
            writer.add_custom_alignment(alignment)
        writer.add_token_list(list(tokens))
        for name, tensor in tensors.items():
            writer.add_tensor(name, tensor)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
        return Path(file.name).read_bytes(), None


def onnx_model(tensors):
    initializers = [numpy_helper.from_array(tensor, name) for name, tensor in tensors.items()]
    return helper.make_model(helper.make_graph([], "weights", [], [], initializers))


def as_onnx(tensors):
    return onnx_model(tensors).SerializeToString(), None


def as_external_onnx(tensors):
    with tempfile.TemporaryDirectory() as folder:
        graph = Path(folder, "model.onnx")
        onnx.save(onnx_model(tensors), graph, save_as_external_data=True, location="data", size_threshold=0)
        return Path(folder, "data").read_bytes(), graph.read_bytes()


def as_joined_onnx(tensors):
    data, graph = as_external_onnx(tensors)
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(data)
        append_graph(Path(file.name), graph)
        return Path(file.name).read_bytes(), None


FORMATS = (as_safetensors, as_gguf, as_onnx, as_external_onnx, as_joined_onnx)
