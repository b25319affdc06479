"""What is worked out before a job starts: how long its rounds will take, and how its updates should travel."""
