"""Writes ``dist/atoll_VERSION_oci.tar``: a container image (OCI image layout) with the agent and little else.

Run: python packaging/container_image.py. Needs apt-get, which fetches the libraries, but neither root nor Docker. Load
it with ``podman load`` or ``docker load``.

With the argument ``train`` or ``gpu``, it writes ``dist/atoll_VERSION-train_oci.tar`` or ``...-gpu_oci.tar``. These
images also have the Debian packages with PyTorch or CUDA from ``dist``, each as a layer. ``--ffmpeg`` adds
``atoll-audio`` in the same way, which no image has by default because parts of it are under the GPL.
"""

import argparse
import gzip
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from architectures import ROOT
from python_environment import BUILD, CURRENT, GPU, HERE, MADE_AT, MANUAL, VERSIONS, build, version

DIST = ROOT / "dist"
VARIANTS = {"train": ("atoll-train",), "gpu": ("atoll-train", "atoll-gpu", "atoll-train-gpu")}
"""The Debian packages that each adds."""
LAUNCHER = "usr/share/atoll/kubernetes_launcher.py"
LIBRARIES = (
    "libbz2-1.0",
    "libc6",
    "libcrypt1",
    "libexpat1",
    "libgcc-s1",
    "liblzma5",
    "libssl3",
    "libstdc++6",
    "libuuid1",
    "zlib1g",
    "busybox-static",
    "ca-certificates",
    "tini",
)
USER = 10_001
FOLDERS = ("etc/atoll", "run/atoll", "var/lib/atoll", "tmp")
"""The agent's own."""
LINKS = {
    "opt/atoll/current": f"versions/{version()}",
    "opt/atoll/bin": "current/bin",
    "usr/bin/atoll": "/opt/atoll/bin/atoll",
    "usr/share/doc/atoll/docs": str(CURRENT / MANUAL),
    "bin/sh": "busybox",
}
CONFIG = {
    "User": f"{USER}:{USER}",
    # The agent's children would stay as zombies if it were process 1.
    "Entrypoint": ["/usr/bin/tini-static", "--", "/usr/bin/atoll"],
    "Cmd": ["run"],
    "Env": [
        "LD_LIBRARY_PATH=/usr/local/nvidia/lib64",  # where GKE mounts NVIDIA's driver
        "PATH=/usr/bin:/bin",
        "LANG=C.UTF-8",
        "HOME=/var/lib/atoll",
        "ORT_DISABLE_TELEMETRY=1",
    ],
    "ExposedPorts": {key: {} for key in ("7411/tcp", "7411/udp", "7412/tcp", "8000/tcp", "8001/tcp", "8002/tcp")},
    "Volumes": {"/etc/atoll": {}, "/var/lib/atoll": {}},
}


def image(variant: str = "", *, has_ffmpeg: bool = False) -> Path:
    """Write the image, and return its file."""
    names = [*VARIANTS.get(variant, ()), *["atoll-audio"] * has_ffmpeg]
    packages = [DIST / f"{name}_{version()}_amd64.deb" for name in names]
    if missing := [str(deb) for deb in packages if not deb.exists()]:
        sys.exit(f"{', '.join(missing)} must be built first: python packaging/debian_package.py")
    agent = build()  # first, because it may empty BUILD
    tree, layout, archive = BUILD / "image", BUILD / "layout", BUILD / "layer.tar"
    for folder in (tree, layout):
        shutil.rmtree(folder, ignore_errors=True)
    (layout / "blobs/sha256").mkdir(parents=True)
    layers = []
    for package in packages:  # below the agent, so that a node keeps them through upgrades
        with archive.open("wb") as file:
            subprocess.run(["dpkg-deb", "--fsys-tarfile", package], stdout=file, check=True)  # noqa: S607
        layers.append(_layer(layout, archive))
    # The package's script would make this link.
    _make_system(tree, LINKS | {str(GPU.relative_to("/")): "packages"} if variant == "gpu" else LINKS)
    with tarfile.open(archive, "w") as tar:
        _add(tar, tree, Path())
        _add(tar, agent, VERSIONS.relative_to("/") / version())
    layers.append(_layer(layout, archive))
    tag = "-".join(filter(None, (version(), variant, "ffmpeg" * has_ffmpeg)))
    _describe(layout, f"atoll:{tag}", layers)
    path = DIST / f"atoll_{tag}_oci.tar"
    DIST.mkdir(exist_ok=True)
    with tarfile.open(path, "w") as tar:
        _add(tar, layout, Path())
    shutil.rmtree(layout)
    return path


def _make_system(tree: Path, links: dict[str, str]) -> None:
    """Write the files around the agent."""
    _unpack_libraries(tree)
    for name, target in links.items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(target)
    for name in (*FOLDERS, str(Path(LAUNCHER).parent)):
        (tree / name).mkdir(parents=True, exist_ok=True)
    shutil.copyfile(HERE / "kubernetes/launcher.py", tree / LAUNCHER)
    (tree / "etc/passwd").write_text(f"root:x:0:0::/root:/bin/sh\natoll:x:{USER}:{USER}::/var/lib/atoll:/bin/sh\n")
    (tree / "etc/group").write_text(f"root:x:0:\natoll:x:{USER}:\n")


def _layer(layout: Path, archive: Path) -> tuple[str, dict[str, object]]:
    """Move a tar file into the layout, compressed; return the digest of its content, and its descriptor."""
    digest, packed = _digest(archive), layout / "blob"
    with archive.open("rb") as plain, packed.open("wb") as file, gzip.GzipFile("", "wb", 6, file, mtime=0) as layer:
        shutil.copyfileobj(plain, layer)
    archive.unlink()
    return digest, _blob(layout, "layer.v1.tar+gzip", packed)


def _describe(layout: Path, name: str, layers: list[tuple[str, dict[str, object]]]) -> None:
    """Write the image's configuration, manifest and index."""

    def written(file: str, content: object) -> Path:
        (layout / file).write_text(json.dumps(content))
        return layout / file

    contents, descriptors = zip(*layers, strict=True)
    about = {
        "architecture": "amd64",
        "os": "linux",
        "config": CONFIG,
        "rootfs": {"type": "layers", "diff_ids": contents},
    }
    config = _blob(layout, "config.v1+json", written("blob", about))
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": descriptors,
    }
    entry = _blob(layout, "manifest.v1+json", written("blob", manifest))
    entry["annotations"] = {"org.opencontainers.image.ref.name": name}
    written("index.json", {"schemaVersion": 2, "manifests": [entry]})
    written("oci-layout", {"imageLayoutVersion": "1.0.0"})
    # `docker load` reads this file instead, unless it stores images in containerd.
    places = [f"blobs/{str(descriptor['digest']).replace(':', '/')}" for descriptor in (config, *descriptors)]
    written("manifest.json", [{"Config": places[0], "RepoTags": [name], "Layers": places[1:]}])


def _blob(layout: Path, kind: str, file: Path) -> dict[str, object]:
    """Name a file by its digest, and return its descriptor."""
    digest = _digest(file)
    size = file.rename(layout / "blobs" / digest.replace(":", "/")).stat().st_size
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": size}


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"


def libraries(folder: Path) -> list[Path]:
    """Return Debian's packages with the libraries; fetch them into ``folder`` unless all are there."""
    if {path.name.partition("_")[0] for path in folder.glob("*.deb")} != set(LIBRARIES):
        part = folder.with_suffix(".part")
        for former in (folder, part):
            shutil.rmtree(former, ignore_errors=True)
        part.mkdir(parents=True)
        subprocess.run(["apt-get", "download", "--quiet", *LIBRARIES], cwd=part, check=True)  # noqa: S607
        part.rename(folder)
    return sorted(folder.iterdir())


def _unpack_libraries(tree: Path) -> None:
    tree.mkdir(parents=True)
    for package in libraries(BUILD / "libraries"):
        subprocess.run(["dpkg-deb", "--extract", package, tree], check=True)  # noqa: S607
    authorities = sorted((tree / "usr/share/ca-certificates").rglob("*.crt"))
    bundle = tree / "etc/ssl/certs/ca-certificates.crt"
    bundle.parent.mkdir(parents=True, exist_ok=True)
    bundle.write_text("".join(path.read_text() for path in authorities))
    for name in ("usr/share", "var", "etc/ca-certificates"):
        shutil.rmtree(tree / name, ignore_errors=True)


def _add(tar: tarfile.TarFile, tree: Path, place: Path) -> None:
    def owned(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        is_own = entry.name in FOLDERS
        entry.uid = entry.gid = USER if is_own else 0
        entry.uname = entry.gname = ""
        entry.mtime = MADE_AT
        return entry

    for path in sorted(tree.rglob("*")):
        tar.add(path, str(place / path.relative_to(tree)), recursive=False, filter=owned)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variant", nargs="?", choices=VARIANTS, help="add PyTorch, or PyTorch and CUDA")
    parser.add_argument("--ffmpeg", action="store_true", help="add FFmpeg, for cameras and recordings")
    arguments = parser.parse_args()
    print(image(arguments.variant or "", has_ffmpeg=arguments.ffmpeg))
