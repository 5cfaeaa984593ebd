"""The HotStuff engine, with either Jolteon's two-chain rules or the original three-chain rules.

Start with `views.py` and `voting.py`, then read `commit.py` and `pacemaker.py`. The sources are Gelashvili et al.,
"Jolteon and Ditto" (FC'22), and Yin et al., "HotStuff: BFT Consensus with Linearity and Responsiveness" (PODC'19).
README.md maps their sections to functions and lists the differences.
"""
