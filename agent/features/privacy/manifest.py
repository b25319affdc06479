"""What private training adds to the core. The class that each part replaces refuses the work that needs it."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, Part

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt"),
    daemon=Daemon(("daemon.feature:wire_privacy",), stage="training"),
    machines=("logic.protections:PrivacyProtections",),
    parts=(
        # Commands.
        Part("PrivacyKeys", "logic.job_keys:CheckedPrivacyKeys"),
        Part("PrivacySteps", "cli.job_steps:JobSteps"),
        Part("LedgerOutput", "cli.privacy_tables:LedgerTables"),
        # The control process.
        Part("Ledgers", "daemon.privacy_ledgers:PrivacyLedgers"),
        Part("SumEffects", "daemon.secure_sum_effects:SecureSumEffects"),
        Part("PrivateRound", "drivers.isolated_training:IsolatedRound"),
        # Workers.
        Part("PrivateSteps", "workers.training.trainer_steps:TrainerSteps"),
        Part("UpdateProtection", "workers.masks_and_noise:MasksAndNoise"),
    ),
)
