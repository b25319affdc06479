"""Detects files that are not ONNX models by their first bytes, and says how to convert them.

Nothing is loaded, unpacked or unpickled: only some kilobytes and the file names of a ZIP archive are read.
"""

import json
import re
import zlib
from pathlib import Path
from typing import BinaryIO, Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.magic_numbers import ZIP

HEAD_BYTES: Final = 4096
"""Enough bytes to recognize every known type."""
NAMES_MAX: Final = 4096
"""File names read from a ZIP archive; PyTorch writes one for each tensor, after the significant ones."""

GENERATORS: Final = ("ForCausalLM", "LMHeadModel")
"""The endings of the names of Hugging Face's architectures that generate text."""

_TORCH_EXPORT: Final = (
    "load it in Python and export it: torch.onnx.export(model.eval(), (example,), 'model.onnx', external_data=False)"
)
_TF_EXPORT: Final = "python -m tf2onnx.convert {} --output model.onnx"
_SKOPS_EXPORT: Final = "`import skops.io` and `skops.io.dump(model, 'model.skops')`, then push model.skops"
_TORCH_LEGACY: Final = bytes.fromhex("8a0a6cfc9c46f9206aa85019")
"""Magic number of ``torch.save`` before it wrote ZIP files."""


class WrongFileType(Struct):
    """What a file is instead of an ONNX model, and how to convert it."""

    kind: str
    """Completes the sentence "it is ..."."""
    mend: str


_BY_BEGINNING: Final = (
    (
        b"version https://git-lfs",
        "a Git LFS pointer: the model itself was not downloaded",
        "git lfs pull, where the repository is",
    ),
    (
        b"\x89HDF\r\n\x1a\n",
        "an HDF5 file, as Keras saves models",
        "load it in Python, model.export('folder'), then " + _TF_EXPORT.format("--saved-model folder"),
    ),
    (
        b"GGUF",
        "a GGUF file, as llama.cpp uses them",
        "push the directory of the original model as Hugging Face has it, with .safetensors files",
    ),
    (b"\x93NUMPY", "a NumPy array", "export the model that it belongs to"),
    (b"\x1f\x8b", "a gzip archive", "unpack it (gunzip, or tar xzf) and push the .onnx file inside"),
    (b"\xfd7zXZ\x00", "an xz archive", "unpack it (unxz, or tar xJf) and push the .onnx file inside"),
    (b"\x28\xb5\x2f\xfd", "a Zstandard archive", "unpack it (unzstd) and push the .onnx file inside"),
    (b"BZh", "a bzip2 archive", "unpack it (bunzip2, or tar xjf) and push the .onnx file inside"),
    (b"7z\xbc\xaf\x27\x1c", "a 7-Zip archive", "unpack it and push the .onnx file inside"),
    (b"ftrt", "a TensorRT engine, which runs on one kind of GPU only", "push the ONNX model it was built from"),
    (b"ptrt", "a TensorRT engine, which runs on one kind of GPU only", "push the ONNX model it was built from"),
    (b"CBM1", "a CatBoost model", "atoll model push takes this file"),
    (b"tree\nversion=", "a LightGBM model", "atoll model push converts this file"),
)
_BY_NAME_INSIDE: Final = (
    (
        r"/archive_format$",
        "a PyTorch program (torch.export.save)",
        "export it in Python: torch.onnx.export(torch.export.load('model.pt2'), dynamo=True).save('model.onnx')",
    ),
    (r"/constants\.pkl$", "a TorchScript file", _TORCH_EXPORT),
    (r"/data\.pkl$", "a PyTorch file (torch.save)", _TORCH_EXPORT),
    (r"^model\.weights\.h5$", "a Keras file", "load it in Python, then model.export('model.onnx', format='onnx')"),
    (r"\.onnx$", "a ZIP file with {} inside", "unpack it and push that"),
    (r"\.npy$", "a file of NumPy arrays", "export the model that they belong to"),
)
"""Patterns of file names in ZIP archives; the first match counts."""
_AT_FOUR: Final = (
    (b"TFL3", "a TensorFlow Lite model", _TF_EXPORT.format("--tflite model.tflite")),
    (b"ORTM", "a model in ONNX Runtime's own format", "push the .onnx file that it was made from"),
    (b"ET12", "an ExecuTorch program", _TORCH_EXPORT),
)


def wrong_file_type(file: BinaryIO) -> WrongFileType | None:
    """Return the type of a file that is not an ONNX model; None if it may be one or is unknown.

    ``file`` must be seekable; its position afterwards is undefined.
    """
    file.seek(0)
    head = file.read(HEAD_BYTES)
    if head.startswith((ZIP, b"PK\x05\x06")):
        return _of_zip(file)
    return _of_compressed(head) or _of_beginning(head) or _of_pickle(head) or _of_text(head) or _of_tensorflow(head)


def wrong_folder_type(path: Path) -> WrongFileType | None:
    """As ``wrong_file_type``, for a folder."""
    if (path / "saved_model.pb").is_file():
        return WrongFileType(
            "a TensorFlow SavedModel directory", f"{_TF_EXPORT.format(f'--saved-model {path}')}, then push model.onnx"
        )
    if found := sorted(path.glob("*.onnx")) or sorted(path.glob("*/*.onnx")):
        files = "an ONNX file" if len(found) == 1 else f"{len(found)} ONNX files"
        return WrongFileType(f"a directory with {files} inside", f"push the file: {found[-1]}")
    if (path / "config.json").is_file():
        return _of_transformers(path)
    if (path / "adapter_config.json").is_file():
        return WrongFileType("the directory of a PEFT adapter", "name the model that it changes with --base NAME")
    return None


def _of_transformers(path: Path) -> WrongFileType:
    """Say why this Hugging Face folder is not converted when it is pushed."""
    try:
        architecture = str(json.loads((path / "config.json").read_bytes())["architectures"][0])
    except (OSError, ValueError, LookupError, TypeError):
        architecture = ""
    if architecture.endswith(GENERATORS) and not any(path.glob("*.safetensors")):
        return WrongFileType(
            "the directory of a language model without .safetensors files",
            "download them too; if it has none, in Python:"
            " transformers.AutoModelForCausalLM.from_pretrained(DIR).save_pretrained(DIR)",
        )
    named = f" with the architecture {architecture:.80}, which is not converted here"
    return WrongFileType(
        f"a directory of Hugging Face Transformers{named if architecture else ''}",
        f"optimum-cli export onnx --model {path} exported, then push exported/model.onnx",
    )


def advice(error: str) -> str:
    """Return a remedy for an error of ONNX Runtime, by its text or type; empty if none is known."""
    for pattern, text in _ADVICE:
        if found := re.search(pattern, error, re.IGNORECASE):
            named = {name: value or "" for name, value in found.groupdict().items()}
            return text.format(**named)
    return ""


_ADVICE: Final = (
    (
        r"byte limit for embedded initializer",
        "one tensor may have 2 GiB, also in external data: split it in the export, or store it with fewer bits",
    ),
    (
        r"^(seq|map|optional)\(",
        "let the graph begin and end with tensors: SplitToSequence and ConcatFromSequence convert them inside it",
    ),
    (
        r"max supported IR version: (?P<most>\d+)",
        (
            "the file's format is newer than this site's ONNX Runtime: set model.ir_version = {most} with the onnx"
            " package and save it, or update onnxruntime at the sites"
        ),
    ),
    (
        r"opset (?P<found>\d+) is under development.*till opset (?P<most>\d+)",
        "export it with opset_version={most}, or update onnxruntime at the sites",
    ),
    (
        r"(No Op registered for|not a registered function/op|No opset import for domain|is not registered)",
        (
            "it uses a custom operator, and sites run those of ONNX, ONNX Runtime and onnxruntime-extensions only: "
            "export the"
            " model without it"
        ),
    ),
    (
        r"Could not find an implementation for",
        (
            "ONNX Runtime lacks this operator for these types here: export the model in float32, or with another "
            "opset_version"
        ),
    ),
)


def _of_zip(file: BinaryIO) -> WrongFileType:
    import zipfile  # noqa: PLC0415 - every model worker has this module, and few ever get an archive

    from agent.foundation.zip_errors import ZIP_ERRORS  # noqa: PLC0415 - the same

    try:
        with zipfile.ZipFile(file) as archive:
            names = archive.namelist()[:NAMES_MAX]
    except ZIP_ERRORS:
        return WrongFileType("the beginning of a ZIP or PyTorch file", "it is cut off: fetch it again")
    for pattern, kind, mend in _BY_NAME_INSIDE:
        if found := next((name for name in names if re.search(pattern, name)), ""):
            return WrongFileType(kind.format(found[:80]), mend)
    return WrongFileType("a ZIP file", "unpack it and push the .onnx file inside")


def _of_compressed(head: bytes) -> WrongFileType | None:
    """Detect a pickle that joblib compressed with zlib or gzip; ``_of_beginning`` names other archives."""
    if not head.startswith((b"\x1f\x8b", b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")):
        return None
    try:
        inner = zlib.decompressobj(wbits=zlib.MAX_WBITS | 32).decompress(head, HEAD_BYTES)
    except zlib.error:
        return None
    return _of_pickle(inner)


def _of_beginning(head: bytes) -> WrongFileType | None:
    for beginning, kind, mend in _BY_BEGINNING:
        if head.startswith(beginning):
            return WrongFileType(kind, mend)
    for mark, kind, mend in _AT_FOUR:
        if head[4:8] == mark:
            return WrongFileType(kind, mend)
    if head[257:262] == b"ustar":
        return WrongFileType("a tar archive", "unpack it (tar xf) and push the .onnx file inside")
    if re.match(rb'.{4}\0{4}\{\s*"', head, re.DOTALL):
        return WrongFileType(
            "a safetensors file: parameters without the model that uses them",
            "for a language model, push the whole directory; load others in Python and export them: torch.onnx.export",
        )
    if head and not head.strip(b"\0"):
        return WrongFileType("a file of zero bytes: a copy or download that was not finished", "fetch it again")
    return None


def _of_pickle(head: bytes) -> WrongFileType | None:
    if not re.match(rb"\x80[\x02-\x05]|\([dl]p0\n|c[\w.]+\n\w+\np0\n", head):
        return None
    if _TORCH_LEGACY in head[:32] or b"torch" in head:
        return WrongFileType("a PyTorch file (torch.save)", _TORCH_EXPORT)
    if re.search(rb"sklearn|xgboost|lightgbm", head):
        return WrongFileType(
            "a scikit-learn model or a booster in a pickle, which can run any code when it is loaded",
            f"save it safely where it was made, with {_SKOPS_EXPORT}",
        )
    return WrongFileType(
        "a Python pickle", f"where it was made, export the model to ONNX; or save a tabular model with {_SKOPS_EXPORT}"
    )


def _of_text(head: bytes) -> WrongFileType | None:
    text = head.removeprefix(b"\xef\xbb\xbf").lstrip().lower()
    if re.match(rb"<!doctype html|<html|<head|<script", text) or b"<html" in text[:1024]:
        return WrongFileType(
            "a web page, saved in the model's place",
            "download the file itself: on GitHub use the raw link; other sites may need a login",
        )
    if text.startswith(b"<?xml") and b"<net" in text:
        return WrongFileType("an OpenVINO model", "push the ONNX model that it was converted from")
    if not head or re.search(rb"[\x00-\x08\x0b\x0e-\x1f]", head):
        return None
    try:
        head.decode("utf-8", "strict" if len(head) < HEAD_BYTES else "ignore")
    except UnicodeDecodeError:
        return None
    shown = head[:60].decode("utf-8", "replace").splitlines()[0]
    return WrongFileType(f"a text that begins {shown!r}", "name the file of the model itself, or download it again")


def _of_tensorflow(head: bytes) -> WrongFileType | None:
    """SavedModel and GraphDef are protobuf messages like ONNX, but start with other fields."""
    if head.startswith(b"\x08\x01\x12") and (b"serve" in head or b"tensorflow" in head.lower()):
        return WrongFileType(
            "the graph of a TensorFlow SavedModel",
            f"{_TF_EXPORT.format('--saved-model DIR')}, where DIR is the directory that contains it",
        )
    if re.match(rb"\x0a.{1,2}\x0a", head, re.DOTALL) and re.search(
        rb"\x12.(Placeholder|Const|VarHandleOp|NoOp)", head, re.DOTALL
    ):
        return WrongFileType(
            "a frozen TensorFlow graph", _TF_EXPORT.format("--graphdef model.pb --inputs NAME:0 --outputs NAME:0")
        )
    return None
