"""Hands a round of training to the engine of a site with many hosts, such as Slurm or Kubernetes."""
