"""Makes the bundle of a model that is Python code from a file or a folder."""

import re
from collections.abc import Iterator
from pathlib import Path

from agent.bundles.code_bundle import CodeBundle, SourceFile, parse_bundle, words
from agent.cli.bundles.source_files import Advice, compile_sources, list_sources, main_file, pack_sources, read_sources
from agent.federation.job_spec_code_keys import package_requirement
from agent.foundation.errors import UsageError
from agent.serving.python_function_signature import FUNCTION

MAIN_FILES = ("serve.py", "main.py")
REQUIREMENTS = "requirements.txt"
_APART = "a model is not part of the code: push it by itself, and call it in the code as models.NAME(...)"
ADVICE = Advice(
    missing="name a Python file, or a folder with one",
    large=f"move data that the code does not need elsewhere; {_APART}",
    unreadable=f"save text as UTF-8 and tensors as safetensors; {_APART}",
)


def is_code(path: Path) -> bool:
    """Whether a path is the code of a model: a Python file, or a folder with one.

    Exported models often have scripts beside them, so in a folder with an ONNX file one has to define ``answer``.
    """
    if not path.is_dir():
        return path.suffix == ".py"
    sources = [one for one in path.glob("[!.]*.py") if one.is_file()]
    if not any(path.glob("[!.]*.onnx")):
        return bool(sources)
    return any(re.search(rb"^def answer\b", one.read_bytes(), re.MULTILINE) for one in sources)


def bundled(path: Path) -> CodeBundle:
    """The bundle, without wheels.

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
    files = read_sources(path, ADVICE)
    compile_sources(files, "push the model again")
    main = main_file(path, files, MAIN_FILES, f"the function {FUNCTION}")
    needs = tuple(_needs(next((one for one in files if one.path == REQUIREMENTS), None)))
    bundle = CodeBundle(main, files, needs)
    if FUNCTION not in words(bundle):
        raise UsageError(
            f"{main} defines no function {FUNCTION}",
            mend=f"define it, such as def {FUNCTION}(image: Image, models) -> list[str]",
        )
    return parse_bundle(pack_sources(path, bundle))  # as each site will


def _needs(file: SourceFile | None) -> Iterator[str]:
    """The packages in ``requirements.txt``.

    Raises:
        UsageError: a line is no package with a version, which is all that a site can check.
    """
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
