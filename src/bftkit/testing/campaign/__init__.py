"""Run campaigns of many simulations, and shrink and chart failures.

Start with `campaign.py`.
"""
