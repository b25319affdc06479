"""Decodes the pictures of a chat completion for a model server.

llama-server's own decoder ignores EXIF, and reads neither WebP nor TIFF.

The worker has no sandbox, so it starts ``python -m agent.workers.image_conversion``, which has one. That
reads a file in base64 from each line, and writes a line with a ``data:`` URL for it.
"""

import io
import sys
from base64 import b64decode, b64encode
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Final

from agent.drivers.system.python_command import module_command
from agent.foundation.errors import UsageError
from agent.workers.sandbox.sandbox import confine

MEMORY_BYTES: Final = 2 << 30
"""Enough for some copies of the largest picture."""
TIMEOUT_S: Final = 60.0
"""A photo takes a third of a second."""
LOSSLESS_PIXELS_MAX: Final = 4_000_000
"""A larger picture is passed on as JPEG of high quality: as PNG, a few would exceed what the server takes in a request.
"""
OUTPUT_BYTES_MAX: Final = 100 << 20
"""The most that the server takes in a request."""


def converted(urls: Sequence[str]) -> Sequence[str]:
    """Return ``data:`` URLs of upright RGB pictures for these; the same ones at a site without Pillow.

    Raises:
        UsageError: one is no picture, or is too large.
    """
    if not urls or find_spec("PIL") is None:
        return urls
    from agent.drivers.system.short_process import run_process  # noqa: PLC0415 - the child starts sooner without it

    lines = "".join("".join(url.rpartition(",")[2].split()) + "\n" for url in urls)
    done = run_process(module_command(__name__), TIMEOUT_S, stdin=lines.encode())
    if done.is_late:
        raise UsageError(f"decoding the images takes more than {TIMEOUT_S:g} s", mend="send fewer")
    found = done.text.split()
    if done.failure:
        raise UsageError(
            f"image {len(found) + 1} cannot be read",
            why=done.reason,
            mend="send a file such as JPEG or PNG: data:image/png;base64,...",
        )
    return found


def _url(file: bytes) -> str:
    from PIL import Image  # noqa: PLC0415 - not every site has it

    from agent.workers.image_decoding import PIXELS_MAX, decoded, opened, plain  # noqa: PLC0415 - the same

    Image.MAX_IMAGE_PIXELS = PIXELS_MAX // 2  # Pillow refuses files with twice as many
    image, out = plain(decoded(opened(file))), io.BytesIO()
    image.info = {}
    kind = "png" if image.width * image.height <= LOSSLESS_PIXELS_MAX else "jpeg"
    image.save(out, kind, compress_level=1, quality=95, subsampling=0)
    return f"data:image/{kind};base64,{b64encode(out.getvalue()).decode()}"


def main() -> None:
    """Convert the lines of standard input; at the first failure, end with its reason."""
    confine(read=(), memory_bytes=MEMORY_BYTES)
    written = 0
    for line in sys.stdin.buffer:
        try:
            url = _url(b64decode(line))
        except Exception as error:  # noqa: BLE001 - decoders raise many kinds for damaged files
            sys.exit(error.why if isinstance(error, UsageError) else type(error).__name__)
        if (written := written + len(url)) > OUTPUT_BYTES_MAX:
            sys.exit(f"decoded, the images have more than {OUTPUT_BYTES_MAX >> 20} MiB")
        sys.stdout.write(f"{url}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
