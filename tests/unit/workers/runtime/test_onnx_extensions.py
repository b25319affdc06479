"""Models with the operators of onnxruntime-extensions are recognised, and loaded by a worker of their own only."""

import importlib.util
import re
import subprocess

import pytest
from onnx import helper, parser

from agent.drivers.system.extras import install_advice
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.onnx_extensions import extensions_library, uses_extensions
from tests.debian_programs import ROOT
from tests.packaged_python import packaged_python

LOWER = """<ir_version: 8, opset_import: ["" : 17, "ai.onnx.contrib" : 1]>
g (string[N] x) => (string[N] y) { y = ai.onnx.contrib.StringLower(x) }"""
RUN = """
import sys
from agent.workers.runtime.onnx_extensions import extensions_library
from agent.workers.runtime.session import ModelSession
session = ModelSession(sys.stdin.buffer.read(), "m", "1", (), extensions=extensions_library())
print(session.run_plain({"x": ["ABC"]})[0].tolist())
"""


def test_models_with_these_operators_are_recognised() -> None:
    model = parser.parse_model(LOWER)
    assert uses_extensions(model.SerializeToString())
    model.opset_import.pop()
    model.opset_import.append(helper.make_opsetid("com.microsoft", 1))
    assert not uses_extensions(model.SerializeToString())
    assert not uses_extensions(b"no model")


def test_the_operators_run() -> None:
    content = parser.parse_model(LOWER).SerializeToString()
    done = subprocess.run([packaged_python(), "-c", RUN], input=content, cwd=ROOT, capture_output=True, check=False)
    assert done.stdout == b"['abc']\n", done.stderr.decode()


def test_a_site_without_the_package_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    with pytest.raises(LoadRefused, match=re.escape(install_advice("extensions"))):
        extensions_library()
