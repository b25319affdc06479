"""The content-addressed blob store on disk.

It writes, fetches and limits blobs; the schedules that it follows are in ``agent.logic.distribution``.
"""
