"""Tells how to install an extra of ``pyproject.toml``, for the way that this copy of Atoll was installed.

Atoll is on no package index, so no advice may make pip look for its name: a stranger could publish under it.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Literal

from agent import __version__
from agent.drivers.system.python_command import SOURCE_ROOT
from agent.foundation.errors import UsageError

Extra = Literal[
    "audio",
    "demo",
    "extensions",
    "gpu",
    "images",
    "language",
    "llama",
    "mlflow",
    "tables",
    "tracing",
    "train",
    "transformers",
    "video",
    "vision",
]

MODULES: Final[dict[Extra, tuple[str, ...]]] = {
    "images": ("PIL",),
    "audio": ("av",),
    "video": ("av", "PIL"),
    "extensions": ("onnxruntime_extensions",),
    "tracing": ("opentelemetry",),
    "mlflow": ("mlflow", "alembic", "sqlalchemy"),
    "train": ("torch", "safetensors", "onnx", "onnxscript", "PIL", "arro3", "python_calamine", "yaml"),
    "transformers": ("torch", "transformers", "PIL"),
    "vision": ("timm", "torchvision"),
    "llama": ("gguf", "onnx", "transformers"),
    "language": ("torch", "transformers", "sentence_transformers", "gguf", "onnx_ir", "onnxruntime_genai"),
    "tables": ("skl2onnx", "skops"),
    "demo": ("torch", "safetensors", "onnx", "onnxscript", "PIL", "av", "tritonclient"),
}
"""Modules that each extra brings. Small extras come first, because the first that has a module is advised."""
PACKAGED: Final = Path("/opt/atoll/versions")
"""Where the Debian package and the container image have their environments."""
_DEBIAN_PACKAGES: Final = {
    "audio": "atoll-audio",
    "video": "atoll-audio",
    "train": "atoll-train",
    "transformers": "atoll-train",
    "vision": "atoll-train",
    "gpu": "atoll-gpu",
}
_EXTENSIONS_PYTHON_MAX: Final = (3, 13)
_IMAGE_VARIANTS: Final = {"train": "train", "transformers": "train", "vision": "train", "gpu": "gpu"}


class MissingExtra(UsageError):
    """This process lacks modules that an extra brings. A command may offer to install it."""

    extra: Extra
    modules: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Installation:
    """How a copy of Atoll was installed."""

    kind: Literal["make", "checkout", "wheel", "debian", "image"]
    """``make``: in the ``.venv`` of a checkout; ``checkout``: its code runs in another environment."""
    source: Path
    python: str

    @classmethod
    def detect(cls, prefix: Path, source: Path, python: str) -> "Installation":
        """``prefix``: the Python environment; ``source``: the folder that has the package ``agent``."""
        if prefix.parent == PACKAGED:  # only the Debian package has an installer, which runs from this link
            return cls("debian" if os.path.lexists(PACKAGED.with_name("proven")) else "image", source, python)
        if os.path.realpath(prefix) == os.path.realpath(source / ".venv"):
            return cls("make", source, python)
        return cls("wheel" if source.name in ("site-packages", "dist-packages") else "checkout", source, python)

    def advice(self, extra: Extra) -> str:
        """Return what to do to get the extra."""
        if extra == "extensions" and sys.version_info[:2] > _EXTENSIONS_PYTHON_MAX:
            return "it has no build for this Python, so use the Debian package, or Python 3.13 with EXTRAS=extensions"
        if command := self.command(extra):
            return f"run `{shlex.join(command)}`"
        if self.kind == "debian" and extra in _DEBIAN_PACKAGES:
            architecture = "arm64" if os.uname().machine == "aarch64" else "amd64"
            file = f"{_DEBIAN_PACKAGES[extra]}_{__version__}_{architecture}.deb"
            return f"run `sudo apt install ./{file}` in the directory with Atoll's packages"
        if self.kind == "image" and extra in _IMAGE_VARIANTS:
            return f"use the image `atoll:{__version__}-{_IMAGE_VARIANTS[extra]}`"
        if extra == "demo":
            return "run `make demo` in a checkout of Atoll"
        lack = {"debian": "no Debian package has this; ", "image": "no container image has this; "}.get(self.kind, "")
        return f"{lack}run `make install EXTRAS={extra}` in a checkout of Atoll, and use its .venv/bin/atoll"

    def converter_extra(self, modules: Iterable[str]) -> Extra:
        """Return the smallest extra that this installation can get, with these modules for converting a model."""
        if self.kind in ("debian", "image"):
            return "train" if {*modules} <= {*MODULES["train"], *MODULES["transformers"]} else "language"
        return "llama" if {*modules} <= {*MODULES["llama"]} else "language"

    def installer(self) -> tuple[str, ...]:
        """Return the command that installs packages. An environment that uv has made has no pip."""
        if find_spec("pip") is None and shutil.which("uv"):
            return "uv", "pip", "install", "--python", self.python
        return self.python, "-m", "pip", "install"

    def command(self, extra: Extra) -> tuple[str, ...]:
        """Return the command that installs the extra without root; empty if there is none."""
        make = ("make", "-C", str(self.source))
        pip = self.installer()
        if extra == "demo":  # it also needs a model and data, which pip does not bring
            return (*make, "demo") if self.kind in ("make", "checkout") else ()
        if self.kind == "make":
            return (*make, "install", f"EXTRAS={extra}")
        if self.kind == "checkout":
            return (*pip, "-c", str(self.source / "constraints.txt"), "-e", f"{self.source}[{extra}]")
        if self.kind == "wheel" and (requirements := self._requirements(extra)):  # the wheel's file may be gone
            return (*pip, *requirements)
        return ()

    def _requirements(self, extra: Extra) -> list[str]:
        from importlib.metadata import distributions  # noqa: PLC0415 - workers start sooner without it

        from packaging.requirements import Requirement  # noqa: PLC0415 - the same

        wheels = distributions(name="atoll-agent", path=[str(self.source)])
        lines = [line for wheel in wheels for line in wheel.requires or ()]
        return [
            line.partition(";")[0].strip()
            for line in lines
            if (marker := Requirement(line).marker)
            and marker.evaluate({"extra": extra})
            and not marker.evaluate({"extra": ""})
        ]


INSTALLATION = Installation.detect(Path(sys.prefix), SOURCE_ROOT, sys.executable)
"""Detected at import, before a worker's sandbox hides files."""


def install_advice(extra: Extra) -> str:
    """Return the command that installs the extra here, as the remedy of an error."""
    return INSTALLATION.advice(extra)


def site_advice(extra: Extra) -> str:
    """As ``install_advice``, for what a running agent lacks."""
    needs_restart = INSTALLATION.kind not in ("debian", "image")  # a Debian package restarts it
    return install_advice(extra) + (", then `atoll restart`" if needs_restart else "")


def extra_with(name: str | None) -> Extra | None:
    """Return the smallest extra that brings a module or package; None if there is none."""
    module = (name or "").partition(".")[0].replace("-", "_").lower()
    module = {"pil": "PIL", "pillow": "PIL", "pyyaml": "yaml"}.get(module, module)
    return next((extra for extra, modules in MODULES.items() if module in modules), None)


def package_advice(name: str | None) -> str:
    """Return ``site_advice`` for a module or package; empty if no extra brings it."""
    return site_advice(extra) if (extra := extra_with(name)) else ""


def require(extra: Extra, what: str, modules: Iterable[str] = ()) -> None:
    """Raise ``UsageError`` with ``what`` unless ``modules`` are installed, by default all those of the extra."""
    if missing := [name for name in modules or MODULES[extra] if find_spec(name) is None]:
        raise missing_extra(extra, missing, what)


def missing_extra(
    extra: Extra, modules: Iterable[str], what: str, *, reason: str = "", mend: str = "{}"
) -> MissingExtra:
    """Return the error for missing modules. ``reason``: why they are needed; ``mend``: a text around the advice."""
    modules = tuple(modules)
    why = f"{reason + ', and ' if reason else ''}packages are missing: {', '.join(modules)}"
    error = MissingExtra(what, why=why, mend=mend.format(install_advice(extra)))
    error.extra, error.modules = extra, modules
    return error
