"""The web UI's server, and the recording of the history."""
