"""The pure logic of a remote signer: which statements it signs, and what it persists.

Start with `machine.py`. Its `SignerMachine` is driven by `bftkit signer run` and by the simulator. The member's side is
`bftkit.replication.member.signing`.
"""
