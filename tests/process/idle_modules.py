"""The modules of features that the control process of an idle site may load."""

from fnmatch import fnmatchcase

DECLARATIONS = ("*.manifest", "*.settings", "*.settings.*", "*.dormant")
ALWAYS_LOADED = {
    "applications.daemon.usage.*": "every site counts usage, and keeps copies of the counts of others",
    "applications.logic.usage.*": "the same",
    "applications.drivers.usage_store": "the same",
    "applications.logic.answers": "the same",
    "applications.daemon.application_enforcement": "a check that every status runs",
    "applications.daemon.token_expiry": "the same",
    "web_ui.daemon.history.*": "every site records its history",
    "web_ui.drivers.history_file": "the same",
    "demand.daemon.unknown_locations": "finds a misspelt site in any deployment",
    "privacy.*": "budgets and secure sums are parts of the machines of jobs",
    "trees.daemon.allowed_columns": "what the settings allow, which the site's pure machine gets at the start",
    "trees.logic.permission": "the same",
}
KEPT_SMALL = {
    *("alerts", "applications", "backups", "demand", "demo", "erasure", "fleet_settings", "language", "launcher"),
    *("learning", "model_servers", "pipelines", "privacy", "streams", "tables", "trees", "web_ui"),
}
"""These load only the modules above. Another feature may load its own, if its manifest wires it at every start."""


def list_unexpected(loaded):
    """Return the modules that should not be in this answer of ``reporting_agent.py``."""
    exempt = [f"{name}.*" for name in loaded["wired_at_start"] if name not in KEPT_SMALL]
    allowed = (*DECLARATIONS, *ALWAYS_LOADED, *exempt)
    return [name for name in loaded["modules"] if not any(fnmatchcase(name, pattern) for pattern in allowed)]
