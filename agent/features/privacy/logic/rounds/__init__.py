"""The part of a job's machine that takes a secure sum through its steps."""
