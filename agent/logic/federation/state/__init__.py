"""What is known and kept about a job: its register, history, blobs and tombstone.

The events and effects of a job's machine are here too. Nothing here drives a round.
"""
