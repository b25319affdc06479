"""Writes Debian packages and the wheel into ``dist``: ``python packaging/debian_package.py`` (``make package``).

``atoll`` has the agent. The others add libraries for all versions of it, as those are large and rarely change:
``atoll-audio`` FFmpeg, ``atoll-train`` PyTorch, ``atoll-gpu`` ONNX Runtime for NVIDIA's graphics cards,
``atoll-train-gpu`` PyTorch for them. The last two exist only for amd64; the others also for arm64.
"""

import argparse
import gzip
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import command_line_files
from architectures import AMD64, ARCHITECTURES, ROOT, Architecture
from binary_requirements import unmet_requirements
from build_lock import only_builder
from python_environment import (
    AUDIO,
    CURRENT,
    GPU,
    HERE,
    MADE_AT,
    MANUAL,
    PACKAGES,
    TRAINING,
    VERSIONS,
    build,
    build_wheel,
    compile_modules,
    install,
    version,
)

DIST = ROOT / "dist"
SCRIPTS = ("preinst", "postinst", "prerm", "postrm")
ABOUT = {"Maintainer": "The Atoll project <atoll@example.org>", "Section": "net", "Priority": "optional"}
SITE = {
    "Package": "atoll",
    "Depends": "libbz2-1.0, libc6 (>= 2.35), libcrypt1, libexpat1, liblzma5, libssl3 | libssl3t64, libstdc++6,"
    " libuuid1, zlib1g, init-system-helpers, systemd (>= 249)",
    "Recommends": "ca-certificates, tzdata",
    "Description": "agent that makes many small sites work as one AI cluster\n"
    " It serves models, trains them together with other sites, and keeps data where it may be.",
}
HEAR = {
    "Package": "atoll-audio",
    "Depends": "atoll",
    "Description": "FFmpeg's libraries, with which a site of Atoll reads recordings and cameras\n"
    " They include x264 and x265, which are under the GPL.",
}
TRAIN = {
    "Package": "atoll-train",
    "Depends": "atoll",
    "Description": "PyTorch and transformers, with which a site of Atoll trains models and runs pipelines",
}
SERVE_ON_GPU = {
    "Package": "atoll-gpu",
    "Depends": "atoll",
    "Recommends": "strace",
    "Description": "CUDA, with which a site of Atoll serves models on NVIDIA graphics cards",
}
TRAIN_ON_GPU = {
    "Package": "atoll-train-gpu",
    "Depends": "atoll-train, atoll-gpu",
    "Description": "PyTorch for NVIDIA graphics cards, with which a site of Atoll trains models",
}
BYTES_MAX = 80_000_000
"""Sites may have slow links."""
GPU_FILES = GPU.with_name("packages")
NOT_NEEDED = (
    "share",
    "**/tests",
    "onnx/test",
    "onnx/backend/test",
    "torch/bin/protoc*",
    "torch/bin/test_*",
    "torch/include",
    "torch/test",
    "nvidia/*/include",
    "nvidia/*/lib/*.alt.*",
)
"""Parts of libraries for people who develop them or with them."""
NO_COMPILER = ("triton",)
"""PyTorch's compiler for graphics cards starts a C compiler, which the sandbox of jobs forbids."""
LINKS = {
    "opt/atoll/bin": "current/bin",
    "usr/bin/atoll": "/opt/atoll/bin/atoll",
    "usr/share/doc/atoll/docs": str(CURRENT / MANUAL),
}


@only_builder()
def site_package(folder: Path = DIST, architecture: Architecture = AMD64, *, is_quick: bool = False) -> Path:
    """Write the package of the agent; ``is_quick``: without compression, for tests."""
    tree = architecture.build / "atoll"
    shutil.rmtree(tree, ignore_errors=True)
    place = tree / str(VERSIONS / version()).removeprefix("/")
    place.parent.mkdir(parents=True)
    shutil.copytree(build(architecture), place, symlinks=True, copy_function=os.link)
    for name, target in LINKS.items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target)
    systemd = tree / "usr/lib/systemd/system"
    for source in (ROOT / "systemd").iterdir():
        if source.suffix in {".service", ".path"}:
            _copy(source, systemd)
        elif source.suffix == ".conf":
            _copy(source, tree / "usr/share/atoll")
        else:
            for file in source.iterdir():
                _copy(file, tree / "usr/lib" / source.name)
    _copy(HERE / "debian/generator", tree / "usr/lib/systemd/system-generators", "atoll").chmod(0o755)
    for name in ("prometheus.yaml", "alerts.yaml", "dashboard.json"):
        _copy(HERE / "monitoring" / name, tree / "usr/share/atoll/monitoring")
    _copy(ROOT / "LICENSE", tree / "usr/share/doc/atoll", "copyright")
    for name, text in command_line_files.files().items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(text.encode(), mtime=0) if name.endswith(".gz") else text.encode())
    scripts = {name: _script(name).replace("@VERSION@", version()) for name in SCRIPTS}
    _check_binaries(tree, architecture)
    # Not zstd: `atoll upgrade` reads the package with Python's own modules.
    package = write(tree, folder, architecture, SITE, scripts, "-Znone" if is_quick else "-Zxz")
    size = package.stat().st_size
    assert is_quick or size <= BYTES_MAX, f"{package} has {size} bytes"
    return package


def library_packages(
    folder: Path = DIST, architecture: Architecture = AMD64, *, is_quick: bool = False, is_for_gpu: bool = True
) -> Iterator[Path]:
    """Write the packages with libraries, each without what those have on which it depends."""
    with only_builder():
        yield from _write_library_packages(folder, architecture, is_quick=is_quick, is_for_gpu=is_for_gpu)


def _write_library_packages(
    folder: Path, architecture: Architecture, *, is_quick: bool, is_for_gpu: bool
) -> Iterator[Path]:
    compression = ("-Znone",) if is_quick else ("-Zzstd", "-z9")
    restart = dict.fromkeys(("postinst", "postrm"), _script("restart"))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    own = _names(build(architecture) / PACKAGES)
    tree, _ = _libraries(architecture, AUDIO, [*extras["audio"], *extras["video"]], own)
    _copy(HERE / "debian/ffmpeg-copyright", tree / "usr/share/doc/atoll-audio", "copyright")
    _check_binaries(tree, architecture)
    yield write(tree, folder, architecture, HEAR, restart, *compression)
    options = _torch_for_cpu() if architecture == AMD64 else ()
    vision = extras["vision"] if architecture != AMD64 or _has_torchvision_for_cpu() else []
    tree, trained = _libraries(
        architecture, TRAINING, [*extras["train"], *extras["transformers"], *vision], own, *options
    )
    if any(name.startswith("nvidia") for name in trained):
        sys.exit("PIP_FIND_LINKS names no PyTorch for the CPU; without it, pytorch.org's is taken")
    _check_binaries(tree, architecture)
    yield write(tree, folder, architecture, TRAIN, restart, *compression)
    if is_for_gpu and architecture == AMD64:
        tree, served = _libraries(architecture, GPU_FILES, extras["gpu"], own)
        yield gpu_package(tree, folder, *compression)
        others = (own | trained | served | {*NO_COMPILER}) - {"torch", "torchvision"}
        tree, _ = _libraries(architecture, GPU_FILES, extras["vision"], others)
        yield write(tree, folder, AMD64, TRAIN_ON_GPU, restart, *compression)
    shutil.rmtree(tree)


def gpu_package(tree: Path, folder: Path, *compression: str) -> Path:
    """Write ``atoll-gpu``, whose Python packages lie below ``tree`` in ``GPU_FILES``."""
    _copy(ROOT / "systemd/gpu.conf", tree / GPU.parent.relative_to("/"))
    scripts = {name: _script(f"gpu-{name}") + _script("restart") for name in ("postinst", "prerm")}
    return write(tree, folder, AMD64, SERVE_ON_GPU, scripts, *compression)


def _libraries(
    architecture: Architecture, place: Path, wanted: Iterable[str], others: Iterable[str], *options: str
) -> tuple[Path, set[str]]:
    """Install packages and what they need, without ``others``, as files of a Debian package.

    Args:
        architecture: of the sites that will use them.
        place: folder for them on a site.
        wanted: requirements.
        others: names of packages that are there anyway.
        options: of ``uv pip install``.

    Returns:
        The folder with the files, and the names of what is installed.
    """
    tree = architecture.build / "libraries-of-python"
    shutil.rmtree(tree, ignore_errors=True)
    packages = tree / place.relative_to("/")
    install(architecture, packages, wanted, *options, without=others)
    for pattern in NOT_NEEDED:
        for path in [*packages.glob(pattern)]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    compile_modules(packages, tree, Path("/"))
    return tree, _names(packages)


def _check_binaries(tree: Path, architecture: Architecture) -> None:
    if faults := unmet_requirements(tree, architecture):
        sys.exit("\n".join(("The package would not run on every system that it is for:", *faults)))


def _names(packages: Path) -> set[str]:
    return {path.name.partition("-")[0] for path in packages.glob("*.dist-info")}


def _torch_for_cpu() -> tuple[str, ...]:
    """Options of uv for the build of PyTorch without 3 GB of CUDA libraries, which PyPI does not have."""
    folder = os.environ.get("PIP_FIND_LINKS")
    return (f"--find-links={folder}",) if folder else ("--torch-backend=cpu",)


def _has_torchvision_for_cpu() -> bool:
    """Whether ``_torch_for_cpu`` also finds torchvision. PyPI's build would fail to import, and break transformers."""
    folder = os.environ.get("PIP_FIND_LINKS")
    if folder and not any(Path(folder).glob("torchvision-*+cpu-*.whl")):
        print("PIP_FIND_LINKS has no torchvision for the CPU, so atoll-train runs no models of timm", file=sys.stderr)
        return False
    return True


def _script(name: str) -> str:
    return (HERE / "debian" / name).read_text()


def write(
    tree: Path,
    folder: Path,
    architecture: Architecture,
    about: Mapping[str, str],
    scripts: Mapping[str, str],
    *compression: str,
) -> Path:
    """Write a package with the files of ``tree``."""
    control = tree / "DEBIAN"
    control.mkdir()
    size = sum(path.lstat().st_size for path in tree.rglob("*")) >> 10
    fields = {**about, **ABOUT, "Architecture": architecture.name, "Version": version(), "Installed-Size": str(size)}
    order = sorted(fields, key=lambda key: (key != "Package", key == "Description", key))
    (control / "control").write_text("".join(f"{key}: {fields[key]}\n" for key in order))
    for name, text in scripts.items():
        (control / name).write_text(text)
        (control / name).chmod(0o755)
    for path in (*tree.rglob("*"), tree):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path.stat().st_mode & 0o100 else 0o644)
        os.utime(path, (MADE_AT, MADE_AT), follow_symlinks=False)
    folder.mkdir(exist_ok=True)
    package = folder / f"{fields['Package']}_{version()}_{fields['Architecture']}.deb"
    subprocess.run(
        ["dpkg-deb", "--root-owner-group", *compression, "--build", tree, package],  # noqa: S607
        check=True,
        env={**os.environ, "SOURCE_DATE_EPOCH": str(MADE_AT)},
        stdout=subprocess.DEVNULL,
    )
    return package


def _copy(source: Path, folder: Path, name: str = "") -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    return shutil.copyfile(source, folder / (name or source.name))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="do not compress, for trials")
    parser.add_argument("--no-gpu", action="store_true", help="only what sites without NVIDIA graphics cards need")
    parser.add_argument("--architecture", choices=ARCHITECTURES, help="only the packages for this one")
    args = parser.parse_args()
    print(build_wheel(DIST))
    for name in [args.architecture] if args.architecture else ARCHITECTURES:
        print(site_package(DIST, ARCHITECTURES[name], is_quick=args.quick))
        for package in library_packages(DIST, ARCHITECTURES[name], is_quick=args.quick, is_for_gpu=not args.no_gpu):
            print(package)
