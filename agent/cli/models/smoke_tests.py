"""Keeps the smoke test of a model with a residency out of the catalog, which every site reads.

The test is often a real request. As a file of the version, it goes only where the model's own files may go.
"""

from dataclasses import replace
from io import BytesIO

from agent.cli.models.model_files import ModelFile
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import ModelVersion


def as_file(golden: str) -> ModelFile:
    """Return the file with a test's text."""
    content = golden.encode()
    return ModelFile("the smoke test", BytesIO(content), len(content))


def name_file(golden: str) -> str:
    """Return the ``ModelVersion.golden`` that stands for the file with this text."""
    return f"file:{as_file(golden).digest().hex()}"


def without_text(wanted: ModelVersion, present: ModelVersion | None) -> ModelVersion:
    """Return the version of a catalog file, which may have the text of the test that was pushed with it.

    Raises:
        UsageError: it would bring the text of a new test to all sites.
    """
    known = present.golden if present else ""
    if wanted.golden in ("", known) or wanted.smoke_test_file is not None:
        return wanted
    if name_file(wanted.golden.strip()) == known:
        return replace(wanted, golden=known)
    if wanted.residency:
        raise UsageError(
            f"model {wanted.name}:{wanted.version} has a residency, and a new smoke test",
            why="every site reads the catalog, also those outside that residency",
            mend="push the version with this test as --golden FILE and --no-deploy, and apply the file again",
        )
    return wanted
