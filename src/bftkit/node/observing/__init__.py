"""An observer as a running node: the sockets, files and clients around `bftkit.replication.observer`."""
