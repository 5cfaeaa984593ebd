"""Subscriptions of clients and nodes: blocks, events and the answers to queries."""
