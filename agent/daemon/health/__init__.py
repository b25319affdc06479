"""The site as a whole: its status, checks, metrics and report, and commands such as drain and stop.

The status and the doctor show what the features report about themselves (``agent.daemon.core.findings``).
"""
