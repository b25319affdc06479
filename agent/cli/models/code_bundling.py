"""Makes the bundle of a model that is Python code from a file or a folder."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256
from io import BytesIO
from pathlib import Path

from agent.cli.bundles.source_files import Advice, compile_sources, list_sources, main_file, pack_sources, read_sources
from agent.cli.bundles.wheel_locking import LockedWheels
from agent.cli.models.model_files import ModelFile
from agent.drivers.model_files.table_file_detection import table_library
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import (
    BUNDLE_BYTES_MAX,
    FITTED_ENDINGS,
    REQUIREMENTS,
    CodeBundle,
    FittedFile,
    SourceFile,
    parse_bundle,
    words,
)
from agent.logic.bundles.fitted_files import pack_fitted
from agent.logic.federation.job_spec_code_keys import package_requirement
from agent.logic.serving.python_function_signature import FUNCTION

MAIN_FILES = ("serve.py", "main.py")
_APART = "a network is not part of the code: push it by itself, and call it in the code as models.NAME(...)"
ADVICE = Advice(
    missing="name a Python file, or a directory with one",
    large=f"move data that the code does not need elsewhere; {_APART}",
    unreadable=f"save text as UTF-8, tensors as safetensors, and a tabular model with skops or save_model; {_APART}",
)


def is_code(path: Path) -> bool:
    """Whether a path is the code of a model: a Python file, or a folder with one.

    Exported models often have scripts beside them, so in a folder with an ONNX file one has to define ``answer``.
    """
    if not path.is_dir():
        return path.suffix == ".py"
    sources = [file for file in path.glob("[!.]*.py") if file.is_file()]
    if not any(path.glob("[!.]*.onnx")):
        return bool(sources)
    return any(re.search(rb"^def answer\b", source.read_bytes(), re.MULTILINE) for source in sources)


def read_fitted(path: Path) -> dict[str, bytes]:
    """Return the saved models of tables in a folder of code, except for those that its bundle can hold as text."""
    files = list_sources(path) if path.is_dir() else []
    is_too_large = sum(file.stat().st_size for file in files) > BUNDLE_BYTES_MAX
    fitted = {}
    for file in files:
        if file.name.endswith(FITTED_ENDINGS) and table_library(file):
            content = file.read_bytes()
            if is_too_large or b"\0" in content:
                fitted[file.relative_to(path).as_posix()] = content
    return fitted


def bundled(path: Path, fitted: Mapping[str, bytes] | None = None) -> CodeBundle:
    """The bundle, without wheels; ``fitted``: the result of ``read_fitted``.

    Raises:
        UsageError: it has no function ``answer``, or files that do not belong there.
    """
    if path.is_dir():
        for file in list_sources(path):
            if file.suffix == ".onnx":
                name = re.sub(r"\W", "_", file.stem)
                raise UsageError(
                    f"{file} is a model of its own, not part of the code",
                    mend=f"move it elsewhere and push it by itself with --name {name}; the code calls it as"
                    f" models.{name}(...)",
                )
    hashes = tuple(FittedFile(name, sha256(content).digest()) for name, content in (fitted or {}).items())
    files = read_sources(path, ADVICE, fitted=[path / file.path for file in hashes])
    compile_sources(files, "push the model again")
    main = main_file(path, files, MAIN_FILES, f"the function {FUNCTION}")
    bundle = CodeBundle(main, files, tuple(read_needs(files)), fitted=hashes)
    if FUNCTION not in words(bundle):
        raise UsageError(
            f"{main} defines no function {FUNCTION}",
            mend=f"define it, such as def {FUNCTION}(image: Image, models) -> list[str]",
        )
    return parse_bundle(pack_sources(path, bundle))  # as each site will


@contextmanager
def open_blobs(bundle: CodeBundle, wheels: LockedWheels, fitted: Mapping[str, bytes]) -> Iterator[Sequence[ModelFile]]:
    """Yield the files to publish: the bundle, and its wheels and fitted models if it has any."""
    content = replace(bundle, wheels=wheels.lock).packed()
    files = [_in_memory(bundle.main, content)]
    with wheels.path.open("rb") as packages:
        if wheels.lock:
            files.append(ModelFile(str(wheels.path), packages, wheels.size))
        elif fitted:  # the second place is always that of the wheels, and a blob cannot be empty
            files.append(_in_memory("no wheels", sha256(content).digest()))
        if fitted:
            files.append(_in_memory("fitted models", pack_fitted(fitted)))
        yield files


def _in_memory(name: str, content: bytes) -> ModelFile:
    return ModelFile(name, BytesIO(content), len(content))


def read_needs(files: Sequence[SourceFile]) -> Iterator[str]:
    """The packages in ``requirements.txt``.

    Raises:
        UsageError: a line is no package with a version, which is all that a site can check.
    """
    file = next((file for file in files if file.path == REQUIREMENTS), None)
    if file is None:
        return
    for number, line in enumerate(file.content.decode().splitlines(), start=1):
        need = re.sub(r"(^|\s)#.*", "", line).strip()
        if not need:
            continue
        if (problem := package_requirement(need)) is not None:
            raise UsageError(
                f"{REQUIREMENTS}, line {number} {problem}",
                why="sites compare the names and versions with their own packages",
                mend="write one package per line, without options or URLs",
            )
        yield need
