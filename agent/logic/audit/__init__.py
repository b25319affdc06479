"""The audit log: a hash chain of everything that leaves the site, its verification and its reports.

Nothing here does I/O; ``agent.drivers.database`` writes the log.
"""
