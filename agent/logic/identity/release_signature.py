"""Checks that an admin has signed a version of the agent, for callers that do not trust the agent that supplies it."""

from collections.abc import Collection, Sequence

from agent.foundation.errors import Refused
from agent.logic.identity.certificates import cluster_id
from agent.logic.identity.document_signing import check_document
from agent.logic.identity.trust_log import TrustLog
from agent.wire.catalog_documents import Document, Release

PROGRAM = "atoll"


def check_release(
    document: Document, *, trust: Sequence[bytes], root: bytes, removed: Collection[bytes] = ()
) -> Release:
    """Return the release in ``document``.

    Args:
        document: as the agent has handed it over.
        trust: the entries of the trust log, from there too.
        root: the cluster's root certificate, DER, from a file that the agent cannot change.
        removed: admins known to be removed; the agent may show an older trust log.

    Raises:
        Refused: no admin of this cluster has signed it, or it is no version of the agent.
        Malformed: it does not decode.
    """
    log = TrustLog(cluster_id(root))
    log.learn(trust)
    admins = {key: signer for key, signer in log.signers().items() if key not in removed}
    release = check_document(document, admins)
    if not isinstance(release, Release) or release.name != PROGRAM:
        raise Refused("the signed resource is not for a version of the agent")
    return release
