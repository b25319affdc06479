"""What the recipe ``trees`` adds to the core."""

from agent.foundation.feature_manifest import Manifest, Recipe, Training

MANIFEST = Manifest(
    training=Training(
        recipes=(
            Recipe(
                "trees",
                keys="logic.job_keys:KEYS",
                permission="daemon.allowed_columns:read_permission",
                trainer="workers.recipe.trainer:TRAINING",
                finish_round="workers.boosting.growth:finish_round",
            ),
        )
    )
)
