import io
import tarfile

import pytest

from agent.cli.shared.tar_entries import CheckedEntry


@pytest.mark.parametrize(
    ("form", "values"),
    [
        (tarfile.GNU_FORMAT, {"size": -512}),
        (tarfile.GNU_FORMAT, {"size": 1 << 60, "type": tarfile.GNUTYPE_LONGNAME}),
        (tarfile.GNU_FORMAT, {"type": tarfile.GNUTYPE_SPARSE}),
        (tarfile.PAX_FORMAT, {"size": -1536}),
        (tarfile.PAX_FORMAT, {"pax_headers": {"mtime": "inf"}}),
        (tarfile.PAX_FORMAT, {"pax_headers": {"path": "a\0"}}),
    ],
)
def test_an_impossible_header_is_refused(form, values):
    entry = tarfile.TarInfo("a")
    for name, value in values.items():
        setattr(entry, name, value)
    with pytest.raises(tarfile.ReadError):
        tarfile.TarFile(fileobj=io.BytesIO(entry.tobuf(form) + bytes(1024)), tarinfo=CheckedEntry)
