"""The live page: static files, cluster status and history, and controls.

Read `routes.py` first.
"""
