"""The answers of the admin API, declared once for the site that gives them and for all that read them.

Programs and other releases rely on them, so a key is never removed or renamed, and a later one has a default. An
optional feature declares its own in its ``logic``.
"""
