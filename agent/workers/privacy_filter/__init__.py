"""The gate, a worker between a trainer and the blob store.

In a protected job, only what the gate writes leaves the site.

It runs no code of any job, and sees no data set.
"""
