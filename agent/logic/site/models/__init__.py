"""A site's decisions about models and blobs: which to fetch, serve, roll out and remove.

They follow from the catalog, the members and the results of jobs.
"""
