"""Writes the folder scans into the folder given: 1,797 digits that scikit-learn ships, as PNG files in scans/LABEL/."""

import struct
import sys
import zlib
from pathlib import Path

try:
    from sklearn.datasets import load_digits
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=examples`, and use .venv/bin/python")


def png(rows):
    """A grey image as a PNG file."""
    head = struct.pack(">2I5B", len(rows[0]), len(rows), 8, 0, 0, 0, 0)
    pixels = zlib.compress(b"".join(b"\0" + bytes(row) for row in rows))
    chunks = (b"IHDR" + head, b"IDAT" + pixels, b"IEND")
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )


found = load_digits()
for number, (image, label) in enumerate(zip(found.images, found.target, strict=True)):
    file = Path(sys.argv[1]) / "scans" / str(label) / f"{number}.png"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(png((image / 16 * 255).astype(int).tolist()))
