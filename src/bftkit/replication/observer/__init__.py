"""An observer as one pure state machine: it follows a group, verifies and executes its blocks, and never votes."""
