"""One member of a group without input or output: every decision about messages, requests, reads, load and health.

`bftkit.replication.member.member.MemberMachine` is driven by a node with sockets, threads and files, and by the
simulator with faults and checks. So a seed reproduces every delay and every loss of a message.
"""
