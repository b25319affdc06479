"""Each reader of ZIP files refuses damage that ``zipfile`` does not report as ``BadZipFile``."""

import zipfile

import pytest

from agent.cli.bundles.wheel_locking import _requirements_in
from agent.drivers.datasets.data_format_detection import format_of
from agent.features.learning.cli.label_exchange import CVAT_FILE, _text
from agent.foundation.errors import AtollError
from tests.fuzz.samples import zipped

WHOLE = zipped(dict.fromkeys((CVAT_FILE, "a-1.dist-info/METADATA"), b"text"), zipfile.ZIP_LZMA)
DAMAGED = {
    "version": WHOLE.replace(b"PK\1\2?\3?", b"PK\1\2?\3\xff"),
    "compression": WHOLE.replace(b"\5\0]", b"\5\0\xff"),
}


@pytest.mark.parametrize("damage", DAMAGED)
@pytest.mark.parametrize("read", [_requirements_in, _text, format_of])
def test_a_damaged_archive_is_refused(read, damage, tmp_path):
    (path := tmp_path / "a-1-py3-none-any.whl").write_bytes(DAMAGED[damage])
    with pytest.raises(AtollError):
        read(path)


def test_an_export_whose_compression_has_no_memory_limit_is_refused(tmp_path):
    (path := tmp_path / "export.zip").write_bytes(WHOLE)
    with pytest.raises(AtollError, match="does not have one readable"):
        _text(path)
