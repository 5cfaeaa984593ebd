"""The pure state machines around an engine: replica, member, observer and signer.

The node and the simulator drive the same machines. Start with `replica/replica.py`, and then read `member/member.py`.
"""
