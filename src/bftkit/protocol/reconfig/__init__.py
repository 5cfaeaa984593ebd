"""Change the members, the engine or the options of a running group, and prove to verifiers how it has changed."""
