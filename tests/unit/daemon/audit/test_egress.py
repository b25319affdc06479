"""The audit log for the page: sums go on from where they ended, and blobs have the name of their model or job."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.audit import egress
from agent.daemon.audit.egress import AdminEgressAudit, complete_decision
from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.audit.data_flows import Selection
from agent.logic.audit.hash_chain import AuditChain, Decision
from agent.wire.catalog_documents import ModelVersion

ME, PARIS = SiteId(b"\1" * 32), SiteId(b"\2" * 32)
MODEL, UPDATE, UNKNOWN = Digest(b"m" * 32), Digest(b"u" * 32), Digest(b"x" * 32)
SHARD = Digest(b"s" * 32)


class Log:
    """An audit log in memory that counts how many rows were read."""

    def __init__(self) -> None:
        signer: Any = SimpleNamespace(sign=lambda _: bytes(64))
        self.chain, self.rows, self.read = AuditChain(signer=signer), list[Any](), 0

    def write(self, request: str) -> None:
        decision = Decision("forward", request, PARIS, (), 10, "m:1", name="paris", place="FR")
        (put,), _ = self.chain.append(decision, 5000)
        self.rows.append(put.row)  # type: ignore[union-attr]

    async def last_before(self, at_ms: int) -> int:
        return 0 if at_ms <= 5000 else len(self.rows)

    async def pages(self, after: int) -> AsyncIterator[list[Any]]:
        if found := self.rows[after:]:
            self.read += len(found)
            yield found


def site() -> Any:
    def called(site: SiteId) -> Any:
        claims = SimpleNamespace(name="berlin" if site == ME else "paris", jurisdiction="DE")
        return SimpleNamespace(claims=claims)

    versions = {("m", "1"): ModelVersion("m", "1", MODEL, 1, "onnx", ())}
    job = SimpleNamespace(content_of={UPDATE: "update"}.get, is_over=False)
    return SimpleNamespace(
        me=ME,
        identity=called(ME),
        identities=SimpleNamespace(known=called, groups=()),
        versions=SimpleNamespace(all_versions=lambda: versions),
        site_blobs=SimpleNamespace(dataset_claims={SHARD: SimpleNamespace(owner="corpus")}),
        site_jobs=SimpleNamespace(machines={JobId("digits-1"): job}),
    )


async def test_who_asks_again_pays_for_new_entries_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(egress, "FLOWS_FRESH_S", 0.0)
    log: Any = Log()
    unused: Any = None
    admin = AdminEgressAudit(site(), log, unused, unused)
    selection = Selection(1.0, 9.0)
    log.write("a")
    assert (await admin.flows(selection))["flows"][0]["entries"] == 1
    log.write("b")
    found = await admin.flows(selection)
    assert (found["name"], found["flows"][0]["entries"], log.read) == ("berlin", 2, 2)
    assert (await admin.answer({"since": 6}, ""))["flows"] == []
    with pytest.raises(UsageError):
        await admin.answer({"since": "yesterday"}, "")


@pytest.mark.parametrize(("digest", "owner"), [(MODEL, "m:1"), (UPDATE, "digits-1"), (SHARD, "corpus"), (UNKNOWN, "")])
def test_a_blob_is_named_by_what_it_belongs_to(digest: Digest, owner: str) -> None:
    found = complete_decision(site(), Decision("blob", digest.hex(), PARIS, (), 1))
    assert (found.detail, found.name) == (owner, "paris")
    assert found.content == {MODEL: "model", UPDATE: "update", SHARD: "dataset", UNKNOWN: ""}[digest]


def test_a_shared_file_is_not_named_by_a_model_that_the_receiver_may_not_have():
    sender = site()
    versions = {place: ModelVersion(f"in-{place}", "1", MODEL, 1, "onnx", (place,)) for place in ("US", "DE")}
    sender.versions.all_versions = lambda: versions
    assert complete_decision(sender, Decision("blob", MODEL.hex(), PARIS, (), 1)).detail == "in-DE:1"
