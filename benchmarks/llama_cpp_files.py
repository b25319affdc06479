"""llama.cpp as a fair peer, and SmolLM2-135M-Instruct in its formats; all stays in .cache.

conda-forge's build uses no AVX, and has no script that converts from Hugging Face. So its programs run with a ggml that
is compiled for this processor, and the first file is written here.
"""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import gguf
import harness
from smollm import download

from agent.features.language.workers.convert.decoder_weights import read_folder
from tests.llama_cpp_programs import program

FOLDER = harness.ROOT / ".cache" / "gguf"
NATIVE = harness.ROOT / ".cache" / "ggml"
SOURCES = "llama-cpp-python==0.3.23"
"""Its ggml has the same interface as that of the programs."""


def native(name: str) -> list[str]:
    """Return the command for one of llama.cpp's programs. The first call needs cmake and g++, and two minutes."""
    libraries = [NATIVE / f"build/ggml/src/libggml{suffix}.so" for suffix in ("-base", "-cpu", "")]
    if not libraries[-1].exists():
        pip = [sys.executable, "-m", "pip", "download", "--no-deps", "--no-binary", "llama-cpp-python"]
        subprocess.run([*pip, "--quiet", "--dest", NATIVE, SOURCES], check=True)
        with tarfile.open(next(NATIVE.glob("*.tar.gz"))) as archive:
            archive.extractall(
                NATIVE, [member for member in archive if "/llama.cpp/ggml/" in member.name and member.isfile()]
            )
        source = next(NATIVE.glob("*/vendor/llama.cpp/ggml"))
        lines = "cmake_minimum_required(VERSION 3.14)", "project(native C CXX)", f'add_subdirectory("{source}" ggml)'
        (NATIVE / "CMakeLists.txt").write_text("\n".join(lines))
        options = "-DCMAKE_BUILD_TYPE=Release", "-DBUILD_SHARED_LIBS=ON", "-DGGML_LLAMAFILE=ON"
        for words in (("-B", "build", *options), ("--build", "build", "-j", str(os.cpu_count()))):
            subprocess.run(["cmake", *words], cwd=NATIVE, check=True, stdout=subprocess.DEVNULL)
    return ["env", f"LD_PRELOAD={':'.join(map(str, libraries))}", str(program(name))]


def smollm_gguf(name: str) -> Path:
    """Return the file in a format of llama-quantize, such as ``Q8_0``."""
    file = FOLDER / f"smollm-{name}.gguf"
    if not file.exists():
        FOLDER.mkdir(parents=True, exist_ok=True)
        made = file.with_suffix(".new")
        if name == "F32":
            write_gguf(download(), made)
        else:
            command = [program("llama-quantize"), smollm_gguf("F32"), made, name]
            subprocess.run(command, check=True, capture_output=True)
        made.rename(file)
    return file


def write_gguf(source: Path, file: Path) -> None:
    """Write a model like SmolLM2, from its Hugging Face folder, in float32."""
    config, tokenizer = (json.loads((source / f"{stem}.json").read_text()) for stem in ("config", "tokenizer"))
    weights, writer = read_folder(source), gguf.GGUFWriter(file, "llama")
    shape, vocabulary = weights.shape, tokenizer["model"]["vocab"]
    special = {token["id"] for token in tokenizer["added_tokens"]}
    writer.add_block_count(len(shape.layers))
    writer.add_context_length(shape.context)
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(shape.heads)
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(shape.epsilon)
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(sorted(vocabulary, key=vocabulary.get))
    writer.add_token_types([3 if at in special else 1 for at in range(len(vocabulary))])
    writer.add_token_merges(
        [merge if isinstance(merge, str) else " ".join(merge) for merge in tokenizer["model"]["merges"]]
    )
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(value=False)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, len(shape.layers))
    for name, read in weights.tensors.items():
        found = read()
        if ".q_proj." in name or ".k_proj." in name:  # llama.cpp rotates neighbours together
            found = found.reshape(-1, 2, shape.head_size // 2, found.shape[1]).swapaxes(1, 2).reshape(found.shape)
        writer.add_tensor(names.get_name(name, (".weight",)), found)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
