"""A site takes only the fitted models that belong to the approved code."""

from hashlib import sha256

import pytest

from agent.foundation.errors import Malformed
from agent.logic.bundles.code_bundle import CodeBundle, FittedFile, SourceFile, parse_bundle
from agent.logic.bundles.fitted_files import pack_fitted, take_named_files, unpack_fitted


def bundle_with(path):
    fitted = (FittedFile(path, sha256(b"trees").digest()),)
    return parse_bundle(CodeBundle("serve.py", (SourceFile("serve.py", b""),), fitted=fitted).packed())


def test_only_the_named_files_with_their_approved_content_are_taken():
    bundle = bundle_with("model.skops")
    files = unpack_fitted(pack_fitted({"model.skops": b"trees", "helper.py": b""}))
    assert take_named_files(bundle, files) == [SourceFile("model.skops", b"trees")]
    with pytest.raises(Malformed, match="not the fitted model"):
        take_named_files(bundle, {"model.skops": b"others"})


@pytest.mark.parametrize("path", ["../model.skops", "helper.py", "helper.so"])
def test_a_fitted_model_cannot_be_a_module_or_lie_outside(path):
    with pytest.raises(Malformed):
        bundle_with(path)


@pytest.mark.parametrize("blob", [b"", b"\x01", b"\x81\xa1a\x01", pack_fitted({"a": b"trees"})[:-1]])
def test_a_damaged_blob_is_refused(blob):
    with pytest.raises(Malformed):
        unpack_fitted(blob)
