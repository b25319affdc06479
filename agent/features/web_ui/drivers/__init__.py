"""The file that holds the history."""
