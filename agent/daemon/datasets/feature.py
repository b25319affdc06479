"""Wires the shared datasets, once a site has one in its catalog or is asked about them."""

from agent.config.holding_kinds import DATASET_COPIES, ONLY_DATASET_COPIES
from agent.daemon.api.data_provenance import answer_with, no_data
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.datasets.copies import Copies
from agent.daemon.datasets.holder_replacement import HolderReplacement
from agent.daemon.datasets.routes import AdminDatasets
from agent.daemon.datasets.shard_cache import ShardCache
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.questions import HELD_SHARDS


def wire_datasets(core: Core) -> Feature:
    """Also gives the trainers their source of shards."""
    cache = ShardCache(core)
    copies = Copies(core, cache)
    replacement = HolderReplacement(core, cache, copies)
    core.trainers.shard_folders.source = cache

    def changed() -> None:
        cache.wake()
        copies.changed()

    return Feature(
        routes=AdminDatasets(core, cache, copies).routes(),
        questions=[answer_with(HELD_SHARDS, copies.answer)],
        documents={SharedDataset: changed},
        holdings={DATASET_COPIES: copies.find_held, ONLY_DATASET_COPIES: copies.find_only_copies},
        slow_checks=[no_data(copies.checks)],
        resume=replacement.resume,
        tasks=[cache.run, copies.watch, replacement.run],
        reconfigure=[lambda _: cache.wake()],
    )
