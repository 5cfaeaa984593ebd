"""What lets nodes and clients live inside other programs: background tasks, event loops, forked children."""
