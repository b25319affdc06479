"""Shared datasets: samples that are published to the cluster, and divided among the sites of a job."""
