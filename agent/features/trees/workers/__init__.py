"""What the trainer and the aggregation process do for the recipe."""
