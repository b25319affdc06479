import tomllib
from dataclasses import replace

import pytest

from agent.foundation.errors import Malformed
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile, declaration, parse_bundle, words
from agent.logic.bundles.missing_packages import lacking
from agent.wire.messagepack_codec import unpack


def test_a_bundle_is_read_as_it_was_written() -> None:
    files = (SourceFile("cancer.py", b"x = 1\n"),)
    classes = (Classes("kind", ("benign", "malignant")),)
    bundle = CodeBundle("cancer.py", files, classes=classes, arguments='{"epochs": 5}')
    assert parse_bundle(bundle.packed()) == bundle
    with pytest.raises(Malformed):
        parse_bundle(b"x = 1\n")


def test_a_bundle_names_no_file_outside_its_folder():
    for path in ("../a.py", "/a.py", "net/../../a.py", "a\\b.py", "\x1b[2J.py", "net//a.py"):
        with pytest.raises(Malformed, match="paths are relative"):
            parse_bundle(CodeBundle(path, (SourceFile(path, b""),)).packed())
    with pytest.raises(Malformed, match="main file is missing"):
        parse_bundle(CodeBundle("b.py", (SourceFile("a.py", b""),)).packed())
    with pytest.raises(Malformed, match="not a JSON object"):
        parse_bundle(CodeBundle("a.py", (SourceFile("a.py", b""),), arguments="[" * 9999).packed())


def test_words_are_what_stands_in_the_source():
    source = b"""# the clinic's metrics
def evaluate(model, data):
    return {"auc": f1, 'top 5': 0.1, "per cent": 2}
"""
    files = (SourceFile("a.py", source), SourceFile("rows.csv", b"name\nsmith\n"))
    known = words(CodeBundle("a.py", files))
    assert [word in known for word in ("auc", "f1", "top 5", "per cent", "model")] == [True] * 5
    no_words = ("au", "f", "5", "smith", "", "def evaluate", "x" * 33, "auc.*")
    assert [word for word in no_words if word in known] == []


def test_source_in_a_hidden_encoding_is_refused():
    source = b"# coding: utf-7\n# +AAo-import os\n"
    with pytest.raises(Malformed, match="another encoding"):
        parse_bundle(CodeBundle("a.py", (SourceFile("a.py", source),)).packed())


def test_the_line_that_declares_classes_is_toml():
    classes = {"größe in cm": ["", "über 150"], "kind": ["a"]}
    assert tomllib.loads(declaration(classes)) == {"classes": classes}


def test_a_version_that_would_split_groups_lacks_what_such_a_bundle_needs() -> None:
    bundle = CodeBundle("a.py", (SourceFile("a.py", b""),), group_column="patient")
    assert parse_bundle(bundle.packed()) == bundle
    assert "knows group_column" in lacking(unpack(CodeBundle, bundle.packed()).needs, lambda _: "1")


def test_a_version_that_ignores_types_lacks_what_such_a_bundle_needs() -> None:
    bundle = CodeBundle("a.py", (SourceFile("a.py", b""),), ("numpy",), types=(("id", "int64"),))
    assert parse_bundle(bundle.packed()) == bundle
    as_older_versions_read_it = unpack(CodeBundle, bundle.packed())
    assert "knows types" in lacking(as_older_versions_read_it.needs, lambda _: "1")
    with pytest.raises(Malformed, match="the type 'int128'"):
        parse_bundle(replace(bundle, types=(("id", "int128"),)).packed())


def test_the_main_file_is_utf_8_whatever_its_name():
    bundle = CodeBundle("train.txt", (SourceFile("train.txt", b"# coding: utf-7\n"),))
    with pytest.raises(Malformed, match="another encoding"):
        parse_bundle(bundle.packed())


def test_older_sites_read_a_job_with_many_processes_as_one_with_sixteen():
    bundle = CodeBundle("a.py", (SourceFile("a.py", b""),), processes=32)
    assert unpack(CodeBundle, bundle.packed()).processes == 16
    assert parse_bundle(bundle.packed()) == bundle
