"""The decisions of a signer outside the node, without input or output: which statements it signs, and what it stores.

`bftkit.replication.signer.machine.SignerMachine` is driven by `bftkit signer run` and by the simulator. The member's
side is `bftkit.replication.member.signing`.
"""
