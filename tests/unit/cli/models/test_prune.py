"""``atoll apply --prune`` withdraws only what has come from that file."""

import io
import json
from dataclasses import replace

import pytest

from agent.logic.catalog.document_lifetime import is_withdrawn
from agent.wire.catalog_documents import Deployment, Policy, UnknownDocument
from agent.wire.documents.applied_file import FILE_ENTRIES_MAX, AppliedEntry, AppliedFile
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.limits import DOCUMENT_BYTES_MAX
from agent.wire.messagepack_codec import Tagged

MODEL = f'[model."m:1"]\ndigest = "{"0" * 64}"\nbytes = 1\n'


@pytest.fixture
def run(atoll, canned, founded, admin_of, tmp_path):
    """Runs a command on a file that has a policy for each letter of ``policies``."""
    admin_of(founded)
    canned.known = []
    for checkout in ("alice", "bob"):
        (tmp_path / checkout / ".git").mkdir(parents=True)

    def run(command, name, policies, path="", more=""):
        file = tmp_path / (path or f"alice/{name}/fleet.toml")
        file.parent.mkdir(exist_ok=True)
        tables = "".join(f'[policy.{policy}]\nanswer_in = ["DE"]\n' for policy in policies)
        file.write_text((f'name = "{name}"\n' if name else "") + tables + more)
        canned.bodies = []
        outcome = atoll(*command.split(), file, "--config", founded)
        canned.known = [*{key_of(body): body for body in (*canned.known, *canned.bodies)}.values()]
        return outcome

    return run


def ended(canned):
    return {key_of(body).name for body in canned.known if is_withdrawn(body) and key_of(body).kind != "file"}


def test_only_entries_of_that_file_are_pruned_also_from_another_checkout(run, canned) -> None:
    run("apply", "shops", "ab"), run("apply", "hubs", "c"), run("apply", "", "d")
    run("apply", "shops", "a")
    assert run("diff", "shops", "a").code == 0
    shown = run("diff --prune", "shops", "a")
    assert (shown.code, shown.out.splitlines()[0], ended(canned)) == (3, "policy b is pruned", set())
    assert "withdraws policy b" in run("apply --prune", "shops", "a", "bob/shops/fleet.toml").err
    assert ended(canned) == {"b"}
    assert (run("apply --prune", "shops", "a").code, canned.bodies) == (0, [])
    assert json.loads(run("apply --prune --json", "shops", "").out)["pruned"] == [{"kind": "policy", "name": "a"}]


def test_an_entry_stays_while_another_file_has_it(run, canned) -> None:
    run("apply", "shops", "abcd")
    assert run("diff", "hubs", "ab").code == 3, "a pipeline that applies only differences must record the move"
    run("apply", "hubs", "ab"), run("apply", "", "c")
    assert "the file 'shops' has it" in run("apply --prune", "hubs", "a").out
    run("apply --prune", "shops", "b")
    assert ended(canned) == {"d"}
    run("apply --prune", "hubs", "")
    assert ended(canned) == {"a", "d"}


def test_an_entry_that_a_file_without_a_name_has_taken_stays_and_both_commands_say_so(run, canned) -> None:
    run("apply", "shops", "a")
    assert "--prune of the file 'shops' spares" in run("apply", "", "a").err
    assert "policy a is not pruned: it was applied from a file without a name" in run("apply --prune", "shops", "").out
    assert not ended(canned)


def test_a_file_on_stdin_is_told_whose_name_it_has(run, atoll, founded, monkeypatch) -> None:
    run("apply", "shops", "ab")
    text = 'name = "shops"\n[policy.a]\nanswer_in = ["DE"]\n'
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert "belongs to shops/fleet.toml" in atoll("diff", "--prune", "-", "--config", founded).err


def test_an_entry_that_a_command_has_changed_stays(run, canned) -> None:
    run("apply", "shops", "a")
    canned.known = [replace(body, needs_label=True) if isinstance(body, Policy) else body for body in canned.known]
    assert "was changed since" in run("apply --prune", "shops", "").out
    assert not ended(canned)


@pytest.mark.parametrize("path", ["alice/copy/fleet.toml", "no-git/fleet.toml"])
def test_a_file_without_a_name_or_with_that_of_another_is_refused(run, canned, path) -> None:
    run("apply", "shops", "a")
    assert "needs a name" in run("apply --prune", "", "b").err
    assert "belongs to shops/fleet.toml" in run("apply --prune", "shops", "b", path).err
    assert not ended(canned)
    run("apply --prune --same-file", "shops", "b", path)
    assert ended(canned) == {"a"}


def test_a_file_of_another_repository_with_the_same_name_and_path_is_refused(run, canned, tmp_path) -> None:
    def clone(checkout, url):
        (tmp_path / checkout / ".git/config").write_text(f'[core]\n\tbare = false\n[remote "origin"]\n\turl = {url}\n')

    clone("alice", "git@example.org:Team/wind.git")
    run("apply", "ci", "a", "alice/fleet.toml")
    clone("bob", "https://example.org/team/solar")
    assert "of another repository" in run("apply --prune", "ci", "b", "bob/fleet.toml").err
    assert not ended(canned)
    assert run("apply --prune", "ci", "ab", "bob/fleet.toml").code == 0, "a fork"

    clone("bob", "https://ci:secret@example.org/team/wind/")
    run("apply --prune", "ci", "c", "bob/fleet.toml")
    assert ended(canned) == {"a", "b"}


def test_a_served_model_is_pruned_only_after_confirmation_and_before_its_policy(run, canned) -> None:
    run("apply", "shops", "a", more=MODEL + '[deployment.m]\nversion = "1"\n')
    canned.losing = ["berlin"]
    assert "berlin would lose m" in run("apply --prune", "shops", "").err
    assert not canned.bodies
    run("apply --prune --yes", "shops", "")
    assert [key_of(body).kind for body in canned.bodies] == ["deployment", "model", "policy", "file"]


def test_a_version_is_pruned_once_no_deployment_needs_it(run, canned) -> None:
    run("apply", "shops", "", more=MODEL)
    canned.known.append(Deployment("m", "1", ()))
    assert "deployment m needs it" in run("apply --prune", "shops", "").out
    canned.known.remove(Deployment("m", "1", ()))
    run("apply --prune", "shops", "")
    assert ended(canned) == {"m:1"}


def test_older_sites_take_the_largest_record_as_an_unknown_document() -> None:
    record = AppliedFile("file", "shops", "x" * 4096, (AppliedEntry(bytes(8), bytes(8)),) * FILE_ENTRIES_MAX)
    assert key_of(Tagged({}, UnknownDocument).unpack(BODIES.pack(record), DOCUMENT_BYTES_MAX)) == key_of(record)
