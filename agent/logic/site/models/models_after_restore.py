"""Chooses the models that a restored site fetches at once, also outside its hours for transfers.

A backup lacks the model files that other sites have, so the streams of a metered site would be blind until the night.
"""

from collections.abc import Collection, Sequence

from agent.logic.catalog.catalog import Catalog
from agent.logic.serving.named.model_names import load_version
from agent.logic.site.models.trained_versions import stamp_of
from agent.logic.site.models.version_selection import ModelVersions
from agent.wire.catalog_documents import Key, ModelVersion
from agent.wire.documents.stream import Stream
from agent.wire.gateway_control_messages import model_key


def needed_at_once(
    catalog: Catalog, versions: ModelVersions, to_serve: Sequence[ModelVersion], sources: Collection[str], lost_s: float
) -> set[bytes]:
    """Return the keys of the versions that streams on ``sources`` need, and for which no other version stands in.

    ``lost_s``: Unix time of the restoration. A later stream with a later model has lost nothing, and waits as usual.
    """
    lost_ms = 1000 * lost_s
    earlier = {version.name for version in versions.loadable().values() if 0 < version.published_ms <= lost_ms}
    references = {
        stream.model
        for stream in catalog.of_kind(Stream)
        if any(map(stream.reads, sources))
        and (
            stream.model.partition(":")[0] in earlier
            or stamp_of(catalog, Key(stream.kind, stream.name)).wall_ms <= lost_ms
        )
    }
    names = {reference.partition(":")[0] for reference in references}
    if any(model.name in names and model.kind.calls_models for model in to_serve):
        references |= earlier  # a Python model may call any of them
    references -= {version.name for version in versions.stand_ins.versions.values()}
    defaults = {version.name: version.version for version in to_serve} | versions.deployed()
    keys = set()
    for reference in references:
        name, _, number = reference.partition(":")
        if number := number or defaults.get(name, ""):
            keys |= {model_key(name, number), model_key(name, load_version(number))}
    return keys
