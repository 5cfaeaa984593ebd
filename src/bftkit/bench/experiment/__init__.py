"""The networks and faults of an experiment; real and simulated runs take the same description."""
