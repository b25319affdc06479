"""Commands that connect a machine that is no site to a cluster."""
