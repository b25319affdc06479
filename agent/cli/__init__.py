"""The ``atoll`` command line: a thin, quick client of the admin API, and the verbs that need no agent.

Each folder lists its commands in ``commands.txt``. A command's function is imported only when it runs.
"""
