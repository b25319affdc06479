"""Autoscaling: sites take and give up replicas of a model as its requests come and go."""
