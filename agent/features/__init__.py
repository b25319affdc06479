"""The optional features, each in a folder with a ``manifest.py``. CONTRIBUTING.md shows how to add one.

The core imports none of them: ``agent.drivers.system.feature_registry`` finds them by these names.
"""

# fmt: off
NAMES = (
    "demo",
    "language",
    "pipelines",
    "model_servers",
    "tables",
    "demand",
    "launcher",
    "privacy",
    "trees",
    "streams",
    "learning",
    "erasure",
    "backups",
    "fleet_settings",
    "applications",
    "alerts",
    "web_ui",  # last, because it serves the routes and views of those before it
)
"""In the order in which a site wires them; it closes them in the reverse order."""
# fmt: on
