"""The worker between a trainer and the blob store: of a protected job, only what it writes leaves the site.

It runs no code of any job, and sees no data set.
"""
