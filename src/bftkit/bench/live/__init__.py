"""Clusters on this machine that the live page controls: `bftkit up --web` and `bftkit demo --web`."""
