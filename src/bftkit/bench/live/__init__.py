"""Local clusters that are controlled from the live page (`bftkit up --web` and `bftkit demo --web`).

Start with `owner.py`; `demo.py` adds the guided tour.
"""
