"""Run campaigns of many simulations, and replay, shrink and chart failures.

Start with `campaign.py`.
"""
