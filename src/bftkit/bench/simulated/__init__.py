"""Benchmarks in virtual time: the simulator with prices for work, and with the links and loads of real runs."""
