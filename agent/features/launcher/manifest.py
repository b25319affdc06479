"""What the launcher adds to the core."""

from agent.foundation.feature_manifest import Launcher, Manifest, Training

MANIFEST = Manifest(
    training=Training(
        launchers=(Launcher(make="daemon.launcher_settings:make_launcher", check="cli.doctor:launcher_finding"),)
    )
)
