"""Writes ``dist/atoll_VERSION_oci.tar``: a container image (OCI image layout) with the agent and little else.

Run: python packaging/container_image.py. Needs apt-get, which fetches the libraries, but neither root nor Docker. Load
it with ``podman load`` or ``docker load``.
"""

import gzip
import hashlib
import io
import json
import shutil
import subprocess
import tarfile
from pathlib import Path

from architectures import ROOT
from python_environment import BUILD, CURRENT, MADE_AT, MANUAL, VERSIONS, build, version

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
    "Env": ["PATH=/usr/bin:/bin", "LANG=C.UTF-8", "HOME=/var/lib/atoll", "ORT_DISABLE_TELEMETRY=1"],
    "ExposedPorts": {key: {} for key in ("7411/tcp", "7411/udp", "7412/tcp", "8000/tcp", "8001/tcp", "8002/tcp")},
    "Volumes": {"/etc/atoll": {}, "/var/lib/atoll": {}},
}


def image() -> Path:
    """Write the image, and return its file."""
    tree = BUILD / "image"
    shutil.rmtree(tree, ignore_errors=True)
    _unpack_libraries(tree)
    for name, target in LINKS.items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(target)
    for name in FOLDERS:
        (tree / name).mkdir(parents=True, exist_ok=True)
    (tree / "etc/passwd").write_text(f"root:x:0:0::/root:/bin/sh\natoll:x:{USER}:{USER}::/var/lib/atoll:/bin/sh\n")
    (tree / "etc/group").write_text(f"root:x:0:\natoll:x:{USER}:\n")
    plain, packed = hashlib.sha256(), io.BytesIO()
    with gzip.GzipFile(fileobj=packed, mode="wb", mtime=0, compresslevel=6) as layer:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            _add(tar, tree, Path())
            _add(tar, build(), VERSIONS.relative_to("/") / version())
        plain.update(archive.getbuffer())
        layer.write(archive.getbuffer())
    blobs: dict[str, bytes] = {}

    def blob(kind: str, data: bytes) -> dict[str, object]:
        digest = hashlib.sha256(data).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    layers = [blob("layer.v1.tar+gzip", packed.getvalue())]
    about = {
        "architecture": "amd64",
        "os": "linux",
        "config": CONFIG,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{plain.hexdigest()}"]},
    }
    config = blob("config.v1+json", json.dumps(about).encode())
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": layers,
    }
    entry = blob("manifest.v1+json", json.dumps(manifest).encode())
    entry["annotations"] = {"org.opencontainers.image.ref.name": f"atoll:{version()}"}
    blobs["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
    blobs["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
    # `docker load` reads this file instead, unless it stores images in containerd.
    places = [f"blobs/{str(one['digest']).replace(':', '/')}" for one in (config, *layers)]
    tags = {"Config": places[0], "RepoTags": [f"atoll:{version()}"], "Layers": places[1:]}
    blobs["manifest.json"] = json.dumps([tags]).encode()
    path = ROOT / f"dist/atoll_{version()}_oci.tar"
    path.parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w") as tar:
        for name, data in sorted(blobs.items()):
            info = tarfile.TarInfo(name)
            info.size, info.mtime = len(data), MADE_AT
            tar.addfile(info, io.BytesIO(data))
    return path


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
    print(image())
