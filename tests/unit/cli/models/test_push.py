"""``agent.cli.models.push``: upload, sign, wait."""

import json
import os
import socket
import zipfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import Mock, patch

import pytest

from agent.cli.models import push as model_push
from agent.cli.models import push_preparation, push_waiting
from agent.cli.models.formats import onnx, python_code
from agent.cli.models.removal_confirmation import ConfirmedChange
from agent.cli.shared.client import AdminClient
from agent.drivers.model_files.residency_labels import label_graph
from agent.features.language.cli import language_format as language
from agent.features.model_servers.cli import gguf_format as gguf
from agent.features.pipelines.cli import pipeline_format as pipeline
from agent.foundation.errors import UsageError
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.wire.answers.models import ModelAtSite
from agent.wire.answers.publishing import DeploymentPlan
from agent.wire.catalog_documents import Deployment, ModelVersion, Stamp
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.model_kinds import KINDS, ModelKind
from tests.unit.workers.small_encoder import encoder_folder

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

Push = Callable[..., "Outcome"]
if TYPE_CHECKING:
    from conftest import Outcome


@pytest.fixture
def push(atoll: "Atoll", founded: Path, admin_of: Callable[[Path], None], tmp_path: Path) -> Push:
    admin_of(founded)
    model = tmp_path / "m.onnx"
    model.write_bytes(b"\x08\x09model")
    return lambda *more: atoll(
        *("model", "push", model, "--name", "magika", "--version", "1", "--config", founded), *more
    )


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(push_waiting, "POLL_S", 0.0)


@pytest.mark.usefixtures("canned")
def test_a_push_names_the_tiers_that_it_is_limited_to(push: Push) -> None:
    assert "for every allowed site in edge or core" in push("--tiers", "edge,core", "--no-wait").out


def test_a_model_is_uploaded_signed_and_awaited_here_by_default(canned: "CannedSite", push: Push) -> None:
    found = push("--residency", "DE,FR")
    assert (found.code, found.err) == (0, "")
    assert canned.blob == b"\x08\x09model"
    version, deployment = canned.bodies
    assert isinstance(version, ModelVersion)
    assert version == ModelVersion(
        "magika",
        "1",
        version.manifest,
        7,
        "onnx",
        ("DE", "FR"),
        "m.onnx",
        published_ms=1_700_000_000_000,
        origin=b"\xab" * 32,
    )
    assert ("check", "magika", "1", "") in canned.asked
    assert deployment == Deployment("magika", "1", ("berlin",))
    assert canned.stamps == [Stamp(1_700_000_000_000, 4), Stamp(1_700_000_000_000, 5)]
    assert "published magika:1 (7 B) for berlin" in found.out
    assert "ready after" in found.out


@pytest.mark.parametrize("named", ["out/renamed", "out", "out.zip"])
def test_a_jobs_result_keeps_its_residency(canned: "CannedSite", atoll: "Atoll", push: Push, founded, tmp_path, named):
    content = label_graph(Path(__file__).parents[4] / "examples/double.onnx", ("DE", "FR")).open().read()
    (tmp_path / "out").mkdir()
    for file in ("m.onnx", "out/renamed", "out/model.onnx"):
        (tmp_path / file).write_bytes(content)
    with zipfile.ZipFile(tmp_path / "out.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("model.onnx", content)
    with patch("agent.cli.shared.residency_labels.find_common", return_value=("DE",)):  # the site's part
        assert "m.onnx may be in DE, FR only" in push("--residency", "DE,US").err
    assert not canned.bodies
    found = atoll("model", "push", tmp_path / named, "--name", "magika", "--no-wait", "--config", founded)
    assert "magika gets the residency DE, FR" in found.err
    assert canned.bodies[0].residency == ("DE", "FR")


def test_a_new_kind_is_published_with_its_mark(
    canned: "CannedSite", push: Push, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = ModelKind(name="llama", mark="@llama", worker="a.module", settings="language")
    monkeypatch.setitem(KINDS, kind.name, kind)
    monkeypatch.setattr(onnx, "ONNX", kind)
    found = push()
    version, deployment = canned.bodies
    assert (found.code, version.kind, deployment.sites) == (0, kind, ("berlin",))
    assert "upstreams" not in found.out


def test_everywhere_is_every_living_site_that_the_label_allows(canned: "CannedSite", push: Push) -> None:
    found = push("--everywhere", "--json")
    assert found.code == 0
    assert canned.bodies[1] == Deployment("magika", "1", ())
    assert json.loads(found.out)["ready"] is True


def test_everywhere_is_nowhere_if_no_site_may_hold_it(push: Push) -> None:
    found = push("--everywhere", "--residency", "JP")
    assert found.code == 0
    assert "no living site may serve it yet" in found.err


def test_a_refusal_is_told_with_its_reason_at_once(canned: "CannedSite", push: Push) -> None:
    canned.model_states = [("refused", "opset 99 is not supported")]
    found = push("--sites", "berlin,unknown-site", "--timeout", "60")
    assert found.code == 1
    assert "berlin refuses magika:1" in found.err
    assert "why: opset 99 is not supported" in found.err
    assert "no site 'unknown-site' is known" in found.err


def test_a_site_with_another_python_is_not_told_to_install_what_may_not_exist_for_it(canned, push):
    reason = "this site lacks the package scikit-learn==1.10.0 (it has 1.9.1), and x.whl does not fit its Python"
    canned.model_states = [("refused", reason)]
    assert "try: make the model with the package versions of that site" in push("--sites", "berlin").err


def test_code_is_approved_here_and_other_operators_are_waited_for_by_nobody(
    canned: "CannedSite", push: Push, atoll: "Atoll", founded: Path, tmp_path: Path
) -> None:
    push()
    code = tmp_path / "serve.py"
    code.write_text("def answer(text: str) -> str:\n    return text\n")
    canned.model_states = [("refused", "it is not approved here; atoll code approve 3fa9")]
    found = atoll("model", "push", code, "--name", "magika", "--config", founded)
    version = canned.bodies[-2]
    assert isinstance(version, ModelVersion)
    assert (version.version, version.is_code) == ("2", True)
    assert ("approved", version.manifest.hex()) in canned.asked
    assert found.code == 0
    assert "does not serve it yet: it is not approved here" in found.err
    assert "ready after" not in found.out


def test_a_site_that_is_renamed_during_the_push_is_awaited_by_its_new_name(canned, push, monkeypatch):
    member, models = canned.members()[0], canned.models

    def renamed(site):
        return site | {"name": "mitte"} if canned.bodies else site

    monkeypatch.setattr(canned, "members", lambda: [renamed(member)])
    monkeypatch.setattr(canned, "models", lambda *_: [row | {"sites": [renamed(row["sites"][0])]} for row in models()])
    canned.model_states = [("ready", "")]
    found = push("--everywhere", "--timeout", "0")
    assert (found.code, found.out.split()[-1]) == (0, "mitte")


def test_waiting_ends_and_says_where_it_is_not_ready(canned: "CannedSite", push: Push) -> None:
    canned.model_states = [("fetching", "")]
    found = push("--timeout", "0")
    assert found.code == 1
    assert "not ready everywhere after 0 s" in found.err
    assert "berlin fetching" in found.err


def test_waiting_is_optional_and_useless_for_sites_that_are_not_there(canned: "CannedSite", push: Push) -> None:
    canned.model_states = [("fetching", "")]
    assert push("--no-wait").code == 0
    assert push("--sites", "later").code == 0


def test_what_the_site_does_not_take_is_an_error(canned: "CannedSite", push: Push) -> None:
    canned.acceptance = "a newer document is here"
    found = push()
    assert found.code == 1
    assert "why: a newer document is here" in found.err


def test_a_signature_of_another_admin_is_refused_by_the_site(canned: "CannedSite", push: Push) -> None:
    canned.admin_keys.clear()
    found = push()
    assert found.code == 1
    assert "is not an admin of this cluster" in found.err
    assert canned.bodies == []


@pytest.mark.parametrize("model", ["hf:owner/name", "model.gguf", "llama", "serve.py"])
@pytest.mark.usefixtures("push")
def test_nothing_is_downloaded_or_converted_for_a_push_that_must_fail(
    canned, bare, socket_path, founded, tmp_path, monkeypatch, model
):
    works = {push_preparation: "downloaded", gguf: "gguf_model", language: "converted", python_code: "locked_wheels"}
    for module, work in works.items():
        monkeypatch.setattr(module, work, lambda *_, **__: pytest.fail("the long work has begun"))
    monkeypatch.chdir(tmp_path)
    Path("model.gguf").write_bytes(b"GGUF")
    Path("serve.py").write_text("def answer(text: str) -> str:\n    return text\n")
    Path("llama").mkdir()
    Path("llama/genai_config.json").write_text("{}")

    def error(*options):
        found = bare("model", "push", model, "--name", "m", "--config", founded, "--socket", socket_path, *options)
        assert found.code == 1
        return found.err

    assert "there is no admin key" in error("--admin-key", "missing.key")
    assert "no agent responds" in error("--socket", "missing.sock")
    assert "not a smoke test" in error("--golden", "serve.py")
    canned.losing = ["paris"]
    assert "paris would lose m" in error("--sites", "berlin")
    canned.admin_keys.clear()
    assert "is not an admin" in error()


def known(canned: "CannedSite", content: bytes = b"\x08\x09model", **more: object) -> ModelVersion:
    """``magika:1`` as it is published already."""
    digest = digest_of(encode(build([content])))
    version = ModelVersion("magika", "1", digest, len(content), "onnx", ("DE",), "old.onnx", **more)  # type: ignore[arg-type]
    canned.known.append(version)
    return version


def test_a_version_keeps_its_bytes_and_the_next_free_one_is_named(canned: "CannedSite", push: Push) -> None:
    known(canned, b"other bytes")
    found = push()
    assert found.code == 1
    assert "magika:1 is published already, with other bytes" in found.err
    assert "--version 2" in found.err
    assert (canned.bodies, canned.blob) == ([], b"")


def test_the_same_bytes_from_another_site_only_name_that_site(canned: "CannedSite", push: Push) -> None:
    known(canned, origin=b"\xcd" * 32)
    former = canned.known[0]
    canned.known.append(Deployment("magika", "1", ("berlin",)))
    assert "published already, with the same bytes, for berlin" in push().out
    assert canned.bodies == [replace(former, origin=b"\xab" * 32)]


def test_the_same_bytes_again_change_nothing_and_say_so(canned: "CannedSite", push: Push) -> None:
    known(canned, origin=b"\xab" * 32)
    canned.known.append(Deployment("magika", "1", ("berlin",)))
    found = push()
    assert found.code == 0
    assert "published already, with the same bytes, for berlin" in found.out
    assert canned.bodies == []


def test_a_new_version_is_placed_and_labelled_as_the_one_before(canned: "CannedSite", push: Push) -> None:
    known(canned, golden='{"inputs": [], "outputs": []}')
    former = Deployment("magika", "1", (), ("edge",), replicas=3, memory_bytes_min=5)
    canned.known.append(former)
    found = push("--version", "2", "--no-wait")
    assert found.code == 0, found.err
    version, deployment = canned.bodies
    assert deployment == replace(former, version="2")
    assert isinstance(version, ModelVersion)
    assert (version.residency, version.golden) == (("DE",), '{"inputs": [], "outputs": []}')
    assert "replaces version 1" in found.out


def test_a_golden_question_of_the_version_before_is_dropped_where_it_is_answered_otherwise(
    canned: "CannedSite", push: Push
) -> None:
    known(canned, golden='{"inputs": [], "outputs": []}')
    canned.known.append(Deployment("magika", "1", ("berlin",)))
    canned.trial_error = UsageError("no", why="it fails its smoke test (golden question)")
    canned.refused_golden = '{"inputs": [], "outputs": []}'
    found = push("--version", "2")
    assert found.code == 0, found.err
    assert "published without it" in found.err
    version = canned.bodies[0]
    assert isinstance(version, ModelVersion)
    assert version.golden == ""


def test_a_language_model_keeps_the_golden_question_that_older_sites_cannot_answer(
    canned: "CannedSite", push: Push, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(language, "is_language_model", lambda _: True)
    monkeypatch.setattr(language, "converted", lambda path, *_: onnx.opened(path))
    known(canned, golden='{"inputs": [], "outputs": []}')
    canned.trial_error = UsageError("no", why="it fails its smoke test (golden question)")
    canned.refused_golden = '{"inputs": [], "outputs": []}'
    assert push("--version", "2", "--no-wait").code == 0
    version = canned.bodies[0]
    assert isinstance(version, ModelVersion)
    assert version.golden == language.GOLDEN

    canned.refused_golden = language.GOLDEN
    assert push("--version", "3", "--no-wait").code == 1


def test_sites_that_would_lose_the_model_are_named_and_want_a_yes(canned: "CannedSite", push: Push) -> None:
    canned.losing = ["paris", "rome"]
    found = push("--sites", "berlin")
    assert found.code == 1
    assert "paris, rome would lose magika" in found.err
    assert "--yes" in found.err
    assert (canned.bodies, canned.blob) == ([], b"")
    assert push("--sites", "berlin", "--yes").code == 0


def test_a_model_that_fails_its_trial_is_not_published(canned: "CannedSite", push: Push) -> None:
    canned.trial_error = UsageError("the model cannot be served", why="opset 99")
    found = push()
    assert found.code == 1
    assert "why: opset 99" in found.err
    assert canned.bodies == []
    assert push("--no-check").code == 0


def test_a_file_of_another_kind_is_named_before_it_is_sent(canned: "CannedSite", push: Push, tmp_path: Path) -> None:
    (tmp_path / "m.onnx").write_text("version https://git-lfs.github.com/spec/v1\n")
    found = push()
    assert "Git LFS pointer" in found.err
    assert "git lfs pull" in found.err
    assert canned.blob == b""


def a_link(path: Path) -> None:
    target = path.with_name("target.onnx")
    target.write_bytes(b"model")
    path.symlink_to(target)


def a_socket(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(str(path))


def too_large(path: Path) -> None:
    path.touch()
    os.truncate(path, BLOB_BYTES_MAX + 1)


@pytest.mark.parametrize(
    ("make", "told"),
    [
        (lambda _: None, "No such file"),
        (Path.touch, "it is empty"),
        (too_large, f"it has {BLOB_BYTES_MAX + 1:,} bytes"),
        (a_link, "target.onnx"),
        (lambda path: path.symlink_to("nowhere"), "it is a symbolic link"),
        (Path.mkdir, "it is a directory, and a model is a file"),
        (Path.mkdir, "a directory needs an .onnx file, a serve.py"),
        (os.mkfifo, "it is a FIFO, and a model is a file"),
        (a_socket, "it is a socket"),
        (lambda path: path.symlink_to(path), "it is a symbolic link"),
    ],
)
@pytest.mark.usefixtures("push")
def test_what_is_no_model_is_told_before_anything_is_sent(
    canned: "CannedSite",
    atoll: "Atoll",
    founded: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    make: Callable[[Path], None],
    told: str,
) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path is short
    make(Path("x.onnx"))
    words = ("--name", "a", "--version", "1", "--config", founded)
    found = atoll("model", "push", "x.onnx", *words)
    assert found.code == 1
    assert told in found.err
    assert "x.onnx" in found.err
    assert canned.blob == b""


@pytest.mark.usefixtures("push")
def test_a_device_is_not_read(canned: "CannedSite", atoll: "Atoll", founded: Path) -> None:
    words = ("--name", "a", "--version", "1", "--config", founded)
    assert "it is a device" in atoll("model", "push", "/dev/zero", *words).err
    assert canned.blob == b""


def test_a_file_that_becomes_another_kind_meanwhile_is_refused(
    canned: "CannedSite", push: Push, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    plain = (tmp_path / "m.onnx").lstat()
    (tmp_path / "m.onnx").unlink()
    os.mkfifo(tmp_path / "m.onnx")
    monkeypatch.setattr(Path, "lstat", lambda _: plain)
    assert "it is a FIFO" in push().err
    assert canned.blob == b""


def test_a_site_where_the_model_is_unloaded_is_told_at_once(canned: "CannedSite", push: Push) -> None:
    canned.model_states = [("unloaded", "unloaded by the operator at 2026-01-01 00:00:00 UTC")]
    found = push()
    assert found.code == 1
    assert "unloaded by the operator" in found.err
    assert "atoll model load magika" in found.err
    assert json.loads(push("--json").out)["ready"] is False


@pytest.mark.parametrize(
    ("state", "sites", "is_told"),
    [
        ("unloaded", ["paris"], False),
        ("refused", ["paris"], False),
        ("loading", ["paris"], False),
        ("unloaded", [], True),
    ],
)
def test_a_push_depends_only_on_the_sites_that_it_is_for(
    canned: "CannedSite", push: Push, monkeypatch: pytest.MonkeyPatch, state: str, sites: list[str], *, is_told: bool
) -> None:
    canned.model_states, rows = [(state, "the operator did it")], canned.models
    paris = {"name": "paris", "state": "ready", "reason": "", "service_us": 10}
    monkeypatch.setattr(canned, "models", lambda _: [{**row, "sites": [*row["sites"], paris]} for row in rows()])
    plans = {"magika": DeploymentPlan(expected=sites or ["berlin", "paris"], losing=[])}
    monkeypatch.setattr(model_push, "confirm_losses", lambda *_: ConfirmedChange(plans, has_losses=False))
    found = push(*(["--sites", *sites] if sites else ["--everywhere"]), "--timeout", "1s", "--json")
    assert (found.code, json.loads(found.out)["ready"]) == (0, True)
    assert ("berlin does not serve it: the operator did it" in found.err) == is_told


@pytest.mark.parametrize("flags", [(), ("--json",), ("--no-check",)])
@pytest.mark.usefixtures("forks")
def test_the_comparison_with_the_original_is_shown_beside_json_and_can_be_left_out(
    canned: "CannedSite", atoll: "Atoll", push: Push, founded: Path, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    del push  # it has made this machine an admin
    folder = encoder_folder(tmp_path / "small")
    found = atoll("model", "push", folder, "--name", "small", "--config", founded, *flags)
    assert (found.code, len(canned.bodies)) == (0, 2)
    shown = ["not compared with its original" in text for text in (found.out, found.err)]
    assert shown == [not flags, flags == ("--json",)]
    assert flags != ("--json",) or json.loads(found.out)["ready"]


def test_settled_means_ready_everywhere_asked_for_or_refused_somewhere() -> None:
    ready = ModelAtSite.read({"name": "a", "state": "ready", "reason": ""})
    loading = ModelAtSite.read({"name": "b", "state": "loading", "reason": ""})
    refused = ModelAtSite.read({"name": "b", "state": "refused", "reason": "x"})
    assert not push_waiting.Readiness((), ()).is_settled
    assert push_waiting.Readiness((ready,), ()).is_settled
    assert not push_waiting.Readiness((ready,), ("b",)).is_settled
    assert not push_waiting.Readiness((ready, loading), ()).is_settled
    assert push_waiting.Readiness((ready, refused), ("c",)).is_settled


@pytest.mark.usefixtures("push")
def test_wheels_for_a_language_model_are_refused_before_it_is_converted(
    atoll: "Atoll", founded: Path, tmp_path: Path
) -> None:
    (tmp_path / "genai_config.json").write_text("not read")
    words = ("--name", "a", "--wheels", tmp_path, "--config", founded)
    assert "--wheels does nothing" in atoll("model", "push", tmp_path, *words).err


def test_reduced_decoding_for_a_model_that_is_not_converted_is_refused(push: Push, tmp_path: Path) -> None:
    (tmp_path / "photo.jpg").touch()
    assert "--reduced-decoding does nothing" in push("--reduced-decoding", str(tmp_path)).err


def test_a_precision_for_a_model_that_is_not_converted_is_refused(push: Push) -> None:
    assert "--precision does nothing" in push("--precision", "int4").err


@pytest.mark.parametrize(
    ("file", "options", "told"),
    [
        ("hf:owner/name", ["--task", "translation"], "give one of text-classification, "),
        ("llama", ["--task", "text-classification", "--upstream", "ollama"], "does nothing with --upstream"),
        ("m.onnx", ["--task", "text-classification"], "this is no directory whose config.json names one"),
        (".", ["--task", "text-classification"], "like ...ForSequenceClassification, and the model's is BertForToken"),
        (".", ["--task", "object-detection"], "leave it out, or give --task token-classification"),
    ],
)
@pytest.mark.usefixtures("push")
def test_a_task_that_does_not_fit_is_refused(
    atoll: "Atoll", founded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, options: list, told: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(push_preparation, "downloaded", None)
    Path("config.json").write_text(json.dumps({"architectures": ["BertForTokenClassification"]}))
    found = atoll("model", "push", file, "--name", "m", "--config", founded, *options)
    assert found.code != 0
    assert told in " ".join(found.err.split())


@pytest.mark.usefixtures("push")
def test_a_named_task_is_taken_instead_of_the_usual_one(
    atoll: "Atoll", canned: "CannedSite", founded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "reranker").mkdir()
    (folder / "config.json").write_text('{"architectures": ["BertForSequenceClassification"], "num_labels": 1}')
    tasks = []
    converted = lambda _, task, *__: tasks.append(task) or onnx.opened(tmp_path / "m.onnx")  # noqa: E731
    monkeypatch.setattr(pipeline, "converted_pipeline", converted)
    found = atoll(
        "model", "push", folder, "--name", "m", "--config", founded, "--no-wait", "--task", "text-classification"
    )
    assert found.code == 0, found.err
    assert (tasks, canned.bodies[0].kind.name) == (["text-classification"], "pipeline")


def test_a_push_that_moves_to_another_site_uploads_again_but_does_not_convert_again(canned, push, monkeypatch):
    def move(_, work):
        work()
        canned.blob = b""
        canned.bodies.clear()
        return work()

    opened = Mock(wraps=onnx.opened)
    monkeypatch.setattr(onnx, "opened", opened)
    monkeypatch.setattr(AdminClient, "at_one_site", move)
    found = push("--no-wait")
    assert (found.code, found.out.count("published"), opened.call_count) == (0, 1, 1)
    assert (canned.blob, len(canned.bodies)) == (b"\x08\x09model", 2)


@pytest.mark.parametrize(("reason", "code"), [("being loaded", 0), ("", 0), ("opset 99 is not supported", 1)])
def test_a_repeated_push_believes_a_site_rather_than_older_gossip_about_it(canned, push, monkeypatch, reason, code):
    push()
    get = AdminClient.get

    def get_with_reason(client, path, **query):
        return {"reason": reason} if path == "/1/publishing/reason" else get(client, path, **query)

    monkeypatch.setattr(AdminClient, "get", get_with_reason)
    monkeypatch.setattr(
        model_push, "WaitTimeouts", lambda *terms, **_: push_waiting.WaitTimeouts(*terms, may_return_files=True)
    )
    canned.model_states = [("refused", "")] * 3 + [("ready", "")]
    assert push().code == code


def test_a_push_warns_once_of_the_same_file_without_its_label(canned, push):
    digest = digest_of(encode(build([b"\x08\x09model"])))
    canned.known.append(ModelVersion("open", "3", digest, 7, "onnx", ()))
    found = push("--residency", "DE")
    assert found.code == 0
    assert found.err.count("shares a file with open:3, which may be stored anywhere") == 1


def test_a_label_that_excludes_the_named_site_is_named_before_the_loss(canned, push):
    canned.losing, canned.conflicts = ["berlin"], ["lyon is in FR, outside the residency DE"]
    found = push("--residency", "DE", "--sites", "lyon")
    assert found.code == 1
    assert "lyon is in FR, outside the residency DE; berlin would lose magika" in found.err


SMOKE_TEST = '{"inputs": [{"name": "Erika Mustermann"}], "outputs": []}'


def test_the_catalog_has_only_the_digest_of_a_smoke_test_with_a_residency(canned, push, atoll, founded, tmp_path):
    (file := tmp_path / "test.json").write_text(SMOKE_TEST)
    assert push("--golden", file, "--residency", "DE", "--no-wait").code == 0
    version, deployment = canned.bodies
    assert canned.blob == SMOKE_TEST.encode()
    assert version.blobs == (version.manifest, digest_of(encode(build([canned.blob]))))
    assert "Erika" not in str(version)

    canned.known, canned.bodies = [version, deployment], []
    entry = (
        f'[model."magika:1"]\ndigest = "{version.manifest.hex()}"\nbytes = 7\nsource = "m.onnx"\nresidency = ["DE"]\n'
    )
    for golden, code in ((version.golden, 0), (SMOKE_TEST, 0), (SMOKE_TEST.replace("Erika", "Max"), 1)):
        (file := tmp_path / "catalog.toml").write_text(f"{entry}golden = '{golden}'")
        found = atoll("apply", file, "--config", founded)
        assert (found.code, canned.bodies) == (code, []), found.err
    assert "has a residency, and a new smoke test" in found.err


@pytest.mark.parametrize(("options", "is_inherited"), [((), True), (("--residency", "DE,US"), False)])
def test_a_smoke_test_is_not_inherited_beyond_its_residency(canned, push, options, is_inherited):
    former = known(canned, golden="file:" + "ab" * 32)
    canned.known.append(Deployment("magika", "1", ("berlin",)))
    with patch("agent.cli.shared.residency_labels.find_common", return_value=("DE",)):
        assert push("--version", "2", "--no-wait", *options).code == 0
    assert canned.bodies[0].golden == former.golden * is_inherited
