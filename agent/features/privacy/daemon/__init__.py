"""The privacy ledgers, secure aggregation and statistics in the control process."""
