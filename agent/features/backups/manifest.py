"""What backups and recovery add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    settings=(
        Section(
            "backups",
            "settings:BackupsSection",
            check="settings:problems_of_backups",
            before="training",
            also_checked=("site",),
        ),
    ),
    commands=Commands(
        "cli/commands.txt",
        verbs=(
            Verb("backup", "Operate sites", before="blobs"),
            Verb("backups", "Operate sites", before="blobs"),
            Verb("restore", "Operate sites", before="blobs", creates_site=True),
            Verb("recover", "Operate sites", before="blobs", creates_site=True),
        ),
        need_linux=(
            "cli.backup:back_up",
            "cli.backup_commands:back_up_now",
            "cli.backup_commands:fetch",
            "cli.restore:restore",
            "cli.recovery.command:recover",
        ),
        new_site=("cli.new_site:set_up_backups",),
    ),
    daemon=Daemon(
        wirings=(OnDemand("daemon.feature:wire_backups", "daemon.dormant:DORMANT"),),
        capabilities=("daemon.dormant:announce_backups",),
    ),
    state=("daemon.stores:STORES",),
)
