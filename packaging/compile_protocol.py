"""Compile the gateway's ``open_inference.proto`` and the schema of the ``onnx`` package into descriptor sets.

    .venv/bin/python packaging/compile_protocol.py [--check]

The compiled forms are kept in the repository, so that a site needs no compiler; ``--check`` says whether they
are those of the sources. Needs grpcio-tools (the ``dev`` extra) and onnx, whose schema is under Apache-2.0.
"""

import argparse
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

from grpc_tools import protoc

AGENT = Path(__file__).parent.parent / "agent"
SOURCES = {
    AGENT / "gateway/grpc/open_inference.desc": AGENT / "gateway/grpc/open_inference.proto",
    AGENT / "logic/serving/onnx/onnx_schema.desc": Path(str(files("onnx")), "onnx-ml.proto"),
}


def compile_protocol(source: Path) -> bytes:
    """The serialized ``FileDescriptorSet`` of the source, without comments.

    Raises:
        RuntimeError: the compiler refuses the source; it has said why on standard error.
    """
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder) / "out"
        shipped = files("grpc_tools") / "_proto"
        status = protoc.main(
            ["protoc", f"-I{source.parent}", f"-I{shipped}", f"--descriptor_set_out={target}", str(source)]
        )
        if status:
            raise RuntimeError(f"protoc refuses {source.name}")
        return target.read_bytes()


def main(arguments: list[str] | None = None) -> int:
    """Write the compiled forms, or compare them; 1 if one is out of date."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare only")
    is_check = parser.parse_args(arguments).check
    for target, source in SOURCES.items():
        compiled = compile_protocol(source)
        if not is_check:
            target.write_bytes(compiled)
        elif compiled != target.read_bytes():
            print(f"{target} is out of date: run this without --check", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
