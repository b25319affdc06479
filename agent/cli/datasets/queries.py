"""What commands ask a site about shared datasets."""

from agent.cli.shared.catalog_document_submission import find_bodies
from agent.cli.shared.client import AdminClient
from agent.foundation.errors import NotFound, TooOld
from agent.wire.answers.datasets import CopyRow, DatasetCopies, DatasetDetails, DatasetList, DatasetRow
from agent.wire.documents.shared_dataset import DATASET, SharedDataset


def read_datasets(client: AdminClient) -> list[DatasetRow]:
    """Return the versions that are in use; raises ``TooOld`` if the site's release has no shared datasets."""
    try:
        return DatasetList.read(client.get("/1/datasets")).datasets
    except NotFound:
        raise TooOld(
            f"{client.this_site} knows no shared datasets", why="it runs an older Atoll", mend="upgrade it"
        ) from None


def read_dataset(client: AdminClient, name: str) -> DatasetDetails:
    """Return the current version of ``NAME``, or ``NAME:VERSION``; ``NotFound`` suggests similar names."""
    try:
        return DatasetDetails.read(client.get(f"/1/datasets/{name}"))
    except NotFound:
        read_datasets(client)
        raise


def read_copies(client: AdminClient, name: str) -> list[CopyRow]:
    """Ask the holders of a dataset what they have."""
    return DatasetCopies.read(client.get(f"/1/datasets/{name}/copies")).copies


def read_versions(client: AdminClient, name: str) -> list[SharedDataset]:
    """Return the documents of all versions of a dataset."""
    read_datasets(client)
    return [version for version in find_bodies(client, SharedDataset, DATASET) if version.dataset == name]
