import os

import pytest

from agent.cli.jobs.code_bundling import make_bundle
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle, parse_bundle
from agent.logic.bundles.missing_packages import lacking
from agent.logic.federation.job_spec import parse_job_spec
from agent.wire.messagepack_codec import unpack

SOURCE = """\
import torch


class Model(torch.nn.Linear): ...


def evaluate(model, data):
    return {"auc": 0.5}
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "job.toml").write_text("")
    (tmp_path / "main.py").write_text(SOURCE)
    (tmp_path / "net").mkdir()
    (tmp_path / "net" / "layers.py").write_text("WIDTH = 3\n")
    return tmp_path


def made(folder, code=".", **more):
    spec = parse_job_spec({"name": "a", "dataset": "b", "code": code, **more})
    return make_bundle(spec, folder / "job.toml")


def refused(folder, code=".", **more):
    with pytest.raises(UsageError) as caught:
        made(folder, code, **more)
    return str(caught.value)


def test_a_file_is_a_bundle_of_its_own(folder):
    bundle = made(folder, "main.py", best="auc")
    assert (bundle.main, [file.path for file in bundle.files]) == ("main.py", ["main.py"])
    assert parse_bundle(bundle.packed()) == bundle


def test_only_names_and_content_of_the_files_count(folder, tmp_path_factory):
    (folder / "__pycache__").mkdir()
    (folder / "__pycache__" / "main.cpython-311.pyc").write_bytes(b"\xa7\r\r\n")
    (folder / ".git").mkdir()
    (folder / ".git" / "HEAD").write_text("ref")
    other = tmp_path_factory.mktemp("other")
    (other / "job.toml").write_text("# changed")
    (other / "net").mkdir()
    (other / "net" / "layers.py").write_text("WIDTH = 3\n")
    (other / "main.py").write_text(SOURCE)
    os.utime(other / "main.py", (0, 0))
    assert [file.path for file in made(folder).files] == ["main.py", "net/layers.py"]
    assert made(folder).packed() == made(other).packed()


@pytest.mark.parametrize("name", ["patients.csv", "net/chats.jsonl", "notes.txt", "study.ipynb", "rows", "a [1].md"])
def test_a_file_that_is_no_code_is_sent_only_if_it_is_listed(folder, name):
    alone = made(folder).packed()
    (folder / name).write_text("Erika Mustermann,ill")
    said = refused(folder)
    assert f"files that are no code: {name};" in said
    exclusion, inclusion = said.split("`")[1::2]
    (folder / "MANIFEST.in").write_text(exclusion)
    assert made(folder).packed() == alone
    (folder / "MANIFEST.in").write_text(inclusion)
    assert {file.path for file in made(folder).files} == {"main.py", "net/layers.py", name}


@pytest.mark.parametrize(
    ("manifest", "sent"),
    [
        ("graft net\nexclude *.txt  # private", {"net/a.txt", "net/deep/a.txt"}),
        ("global-include *.txt\nprune net/deep/", {"a.txt", "net/a.txt"}),
        ("global-exclude *.txt\n\ninclude */a.txt", {"net/a.txt"}),
        ("global-exclude a.*\nrecursive-include net/deep *.csv *.txt", {"net/deep/a.txt"}),
        ("graft .\nrecursive-exclude net *.txt", {"a.txt"}),
    ],
)
def test_the_last_line_of_the_manifest_that_matches_decides(folder, manifest, sent):
    (folder / "net/deep").mkdir()
    for name in ("a.txt", "net/a.txt", "net/deep/a.txt"):
        (folder / name).write_text("a")
    (folder / "MANIFEST.in").write_text(manifest)
    assert {file.path for file in made(folder).files} == {"main.py", "net/layers.py", *sent}


@pytest.mark.parametrize("line", ["vocabulary.txt", "include", "exlude a.csv", "recursive-include net", "include 'a"])
def test_a_wrong_line_of_the_manifest_is_named(folder, line):
    (folder / "MANIFEST.in").write_text(f"# files\n{line}")
    assert "MANIFEST.in, line 2 is no command" in refused(folder)


def test_what_no_person_can_read_is_refused(folder):
    (folder / "MANIFEST.in").write_text("include *")
    (folder / "weights.safetensors").write_bytes(b"\x02" + bytes(7) + b"{}")
    assert len(made(folder).files) == 3
    (folder / "weights.pt").write_bytes(b"PK\x03\x04\x00\x80")
    assert "weights.pt is neither text in UTF-8 nor safetensors" in refused(folder)
    (folder / "weights.pt").unlink()
    (folder / "old.pickle").write_text("I1\n.")
    assert "old.pickle is neither text" in refused(folder)
    (folder / "old.pickle").unlink()
    (folder / "link.py").symlink_to("main.py")
    assert "link.py is a symbolic link" in refused(folder)


def test_too_much_code_is_refused_by_name(folder):
    (folder / "MANIFEST.in").write_text("include *.csv")
    (folder / "a.csv").write_text("1,2\n" * 500_000)
    (folder / "b.csv").write_text("1,2\n" * 600_000)
    assert "b.csv alone has 2400000" in refused(folder)
    (folder / "b.csv").write_text("1,2\n" * 1_200_000)
    assert "b.csv is too large" in refused(folder)
    (folder / "b.csv").unlink()
    for number in range(201):
        (folder / f"{number}.txt").touch()
    assert "more than 200 files" in refused(folder)


def test_mistakes_in_the_source_are_told_with_their_line(folder):
    (folder / "net" / "layers.py").write_text("WIDTH = 3\nWIDTH = = 4\n")
    assert refused(folder) == (
        "net/layers.py, line 2: invalid syntax; WIDTH = = 4; correct the line and submit the job again"
    )
    (folder / "net" / "layers.py").write_text("")
    assert "the code has no metric 'f1'" in refused(folder, best="f1")
    assert "layers.py has no Model" in refused(folder, "net/layers.py")
    assert "there is no file" in refused(folder, "cancer.py")


def test_arguments_are_those_of_train(folder):
    train = "def train(model, data, epochs, *, rate=0.1): ...\n"
    (folder / "main.py").write_text(SOURCE + train)
    assert made(folder, arguments={"epochs": 5, "rate": 0.2}).arguments
    assert "does not take the argument 'epoch'; after model and data, it takes: epochs, rate" in (
        refused(folder, arguments={"epoch": 5})
    )
    assert "no value for the argument 'epochs'" in refused(folder)
    (folder / "main.py").write_text(SOURCE + "def train(model, data, **more): ...\n")
    assert made(folder, arguments={"epoch": 5}).arguments == '{"epoch": 5}'
    (folder / "main.py").write_text(SOURCE + "def train(model, data, checkpoint): ...\n")
    assert made(folder).arguments == "", "the site gives it"
    assert "use torch.autocast in train" in refused(folder, precision="bf16")


def test_several_processes_may_train_with_and_without_a_loop_of_their_own(folder):
    assert made(folder, processes=2).processes == 2
    (folder / "main.py").write_text(SOURCE + "def train(model, data): ...\n")
    assert made(folder, processes=2).processes == 2


def test_scaffold_is_refused_for_code_with_its_own_loop(folder):
    assert made(folder, correction="scaffold")
    (folder / "main.py").write_text(SOURCE + "def train(model, data): ...\n")
    assert "SCAFFOLD corrects the steps of the default training" in (refused(folder, correction="scaffold"))


@pytest.mark.parametrize(
    ("taken", "keys", "is_refused"),
    [
        ("round", {}, True),
        ("round=7", {}, False),
        ("round", {"arguments": {"round": 7}}, False),
        ("", {}, False),
        ("", {"patience": 2}, True),
        ("", {"start": "a-00000001"}, True),
    ],
)
def test_sites_of_0_1_refuse_what_they_would_ignore(folder, capsys, taken, keys, is_refused):
    (folder / "main.py").write_text(SOURCE + f"def train(model, data, {taken}): ...\n")
    bundle = made(folder, **keys)
    assert bool(lacking(unpack(CodeBundle, bundle.packed()).needs, lambda _: None)) == is_refused
    assert bundle.needs == ()
    assert ("keeps its default" in capsys.readouterr().err) == (taken == "round=7")
