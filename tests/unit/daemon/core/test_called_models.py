"""Work that uses a Python model also needs the models that it calls."""

from unittest.mock import Mock

import pytest

from agent.daemon.core.called_models import affected_model
from agent.daemon.core.holdings import Change
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.wire.messagepack_codec import pack

CODE = {"ocr": b"models.lines(x=x)", "lines": b"models['det-v2:1'](x=x); models.ocr(x=x)"}


@pytest.mark.parametrize(
    ("lost", "told"),
    [("ocr", "ocr"), ("lines", "ocr, which calls lines"), ("det-v2:1", "ocr, which calls det-v2:1"), ("lines:1", "")],
)
async def test_calls_are_followed_through_other_code(tmp_path, lost, told):
    core = Mock(blobs=Mock(path=tmp_path.joinpath))
    items = core.site.site_models.items = {}
    for name, text in CODE.items():
        (tmp_path / name).write_bytes(pack(CodeBundle("serve.py", (SourceFile("serve.py", text),))))
        items[name] = Mock(**{"version.name": name, "version.version": "1", "version.manifest": name})
    assert await affected_model(core, Change("deploy", (lost,)), "ocr") == told
