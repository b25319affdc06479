"""One job in real sizes and times: for how much of the time its sites train."""
