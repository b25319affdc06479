"""What the commands for models show of autoscaling."""
