"""Commands that show a running cluster: status, members, hardware, logs and the audit log."""
