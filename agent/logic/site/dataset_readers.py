"""Whose jobs may use a shared dataset: those of the admins, and of the ``readers`` that its push has named."""

from agent.foundation.errors import Refused
from agent.logic.catalog.catalog import Catalog
from agent.logic.identity.publishers import holders_in
from agent.logic.identity.submitters import author_of, is_own
from agent.wire.catalog_documents import Body, Job, Key, Submitter
from agent.wire.documents.kinds import key_of
from agent.wire.documents.shared_dataset import SharedDataset


def reader_refusal(catalog: Catalog, job: Job, signer: bytes = b"") -> str:
    """Why the job may not use a shared dataset that it names; empty if it may. ``signer``: of a new document."""
    files = (job.start, job.base, job.code, job.wheels)  # an index among them would tell the digests of the shards
    for version in catalog.of_kind(SharedDataset):
        is_used = version.index in files or (version.dataset, version.index) == (job.shared_name, job.shared_data)
        for owner in _list_owners(catalog, job, signer) if is_used else ():
            if not version.may_be_read_by(owner):
                return (
                    f"{owner} may not read dataset {version.dataset};"
                    " whoever has pushed it can allow that with atoll dataset push --readers"
                )
    return ""


def _list_owners(catalog: Catalog, job: Job, signer: bytes) -> list[str]:
    """Name the submitters and publishers whose job this is; none for an admin's.

    The id decides, because an admin who pauses a job signs it anew.
    """
    owners = [submitter.name for submitter in catalog.of_kind(Submitter) if is_own(job.id, author_of(submitter))]
    owners += [holder.name for holder in holders_in(catalog) if is_own(job.id, holder.author)]
    if not signer and (entry := catalog.get(Key("job", job.id))) is not None:
        signer = entry.document.author
    return owners or (["a replaced key"] if signer and is_own(job.id, signer) else [])


def check_readers(catalog: Catalog, body: Body, signer: bytes) -> None:
    """Check a document that is submitted at this site.

    Raises:
        Refused: it is a new job of somebody who is no reader, or an older command would drop a dataset's readers.
    """
    known = catalog.get(key_of(body))
    if known is None:
        if isinstance(body, Job) and (why := reader_refusal(catalog, body, signer)):
            raise Refused(why)
    elif _has_readers(known.body) and not _has_readers(body):
        raise Refused(f"this command would open dataset {key_of(body).name} to all submitters", mend="upgrade it")


def _has_readers(body: Body) -> bool:
    return isinstance(body, SharedDataset) and body.readers is not None
